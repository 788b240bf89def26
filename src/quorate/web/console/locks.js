// Locks, elections and queues as what they are: who holds them, and who waits.

import { make } from "./base.js";
import { attempt, confirm } from "./dialogs.js";
import { fresh } from "./fresh.js";
import { ask } from "./node.js";
import { changed, mayChange, state } from "./state.js";
import { duration, number, t } from "./words.js";
import { readable } from "./values.js";

const UNLOCKABLE = ["lock", "election", "rwlock", "semaphore"];
let filter = "";

/** What somebody says of himself: a name, or of a service's instance its address. */
function nameOf(place) {
  const said = readable(place.owner);
  return /^\{"address":"([^"]+)"/.exec(said)?.[1] ?? (said || t("session", { session: place.session }));
}

/** Release the holder that the operator saw. The node refuses if the lock has changed hands since. */
async function unlock(service, line, place) {
  const { path, token, session } = place;
  const endsSession = service === "zookeeper" || path.endsWith(`/${session}`);
  const values = { name: readable(line.name), holder: nameOf(place), token: String(token) };
  const text = ["unlock.text", endsSession ? "unlock.session" : "unlock.key", "unlock.next"].map((key) => t(key, values)).join(" ");
  if (!(await confirm(t("unlock"), text, t("unlock.do")))) return;
  if (await attempt(() => ask("/unlock", { body: { service, path, token }, right: "change" }))) changed();
}

function person(place, isHolder, onUnlock) {
  const age = place.since_ms ? duration(Math.max(state.at - place.since_ms, 0)) : "";
  return make(
    "li",
    { className: isHolder ? "holds" : "waits", "data-key": place.path, title: t("place", { session: place.session, path: readable(place.path) }) },
    make("span", {}, nameOf(place)),
    age && make("small", { className: "quiet" }, age),
    isHolder && make("small", { className: "token" }, t("token", { token: String(place.token) })),
    onUnlock && make("button", { type: "button", onclick: onUnlock }, t("unlock")),
  );
}

function card(service, line) {
  const [holders, waiting] = [line.claims.slice(0, line.holders), line.claims.slice(line.holders)];
  const counts = Object.entries(line.counts);
  const mayUnlock = mayChange() && UNLOCKABLE.includes(line.kind);
  const hidden = line.length - line.claims.length;
  return make(
    "article",
    { className: "card line", "data-key": `${service} ${line.kind} ${line.path}` },
    make("header", {}, make("span", { className: `chip ${line.kind}` }, t(`kind.${line.kind}`)), make("h2", {}, make("a", { href: `#/data/${service}` }, readable(line.name))), make("small", { className: "quiet" }, service)),
    counts.length > 0 && make("dl", { className: "counts" }, counts.map(([name, count]) => make("div", { className: count && name === "dead" ? "bad" : "" }, make("dd", {}, number(count)), make("dt", {}, t(`queue.${name}`))))),
    holders.length > 0 && make("ul", { className: "people" }, holders.map((place) => person(place, true, mayUnlock && (() => unlock(service, line, place))))),
    waiting.length > 0 && [
      make("h3", {}, t(line.kind === "queue" ? "workers" : "waiting-for", { count: line.length - line.holders })),
      make("ol", { className: "people" }, waiting.map((place) => person(place, false)), hidden > 0 && make("li", { className: "quiet" }, t("others", { count: hidden }))),
    ],
  );
}

export function showLocks() {
  const found = fresh("locks");
  const all = Object.entries(found).flatMap(([service, lines]) => lines.map((line) => [service, line]));
  const kinds = [...new Set(all.map(([, line]) => line.kind))];
  if (filter && !kinds.includes(filter)) filter = "";
  return make(
    "section",
    { className: "locks" },
    make("header", {}, make("h1", {}, t("view.locks")), make("div", { className: "tabs" }, kinds.length > 1 && ["", ...kinds].map((kind) => make("button", { type: "button", "aria-pressed": String(kind === filter), onclick: () => ((filter = kind), changed()) }, t(kind ? `kind.${kind}` : "all"))))),
    all.length === 0 && make("div", { className: "card hint" }, make("p", {}, t("locks.none")), make("pre", { className: "command" }, "quorate lock printer -- sleep 60")),
    make("div", { className: "lines" }, all.filter(([, line]) => !filter || line.kind === filter).map(([service, line]) => card(service, line))),
  );
}
