// The locks view: holders and waiters of locks, elections and queues.

import { make } from "./base.js";
import { confirm, runAction } from "./dialogs.js";
import { fetchView } from "./fresh.js";
import { request } from "./node.js";
import { canModify, scheduleRender, services, state } from "./state.js";
import { readable } from "./values.js";
import { duration, number, t } from "./words.js";

const UNLOCKABLE = ["lock", "election", "rwlock", "semaphore"];
let filter = "";

/** Return a claim's display name: the address of a service instance, the owner name, or the session ID. */
function nameOf(claim) {
  const owner = readable(claim.owner ?? "");
  return /^\{"address":"([^"]+)"/.exec(owner)?.[1] ?? (owner || t("session", { session: claim.session }));
}

/** Release the claim that the operator selected. The node rejects the request if the holder has changed since. */
async function unlock(service, recipe, claim) {
  const { path, token, session } = claim;
  const endsSession = service === "zookeeper" || service === "consul" || path.endsWith(`/${session}`);
  const values = { name: readable(recipe.name), holder: nameOf(claim), token: String(token) };
  const text = [
    "unlock.text",
    endsSession ? "unlock.session" : "unlock.key",
    service === "consul" ? "unlock.delay" : "unlock.next",
  ]
    .map((key) => t(key, values))
    .join(" ");
  if (!(await confirm(t("unlock"), text, t("unlock.do")))) return;
  if (await runAction(() => request("/unlock", { body: { service, path, token }, right: "change" }))) scheduleRender();
}

function claimRow(claim, isHolder, onUnlock) {
  const age = claim.since_ms ? duration(Math.max(state.at - claim.since_ms, 0)) : "";
  return make(
    "li",
    {
      className: isHolder ? "holds" : "waits",
      "data-key": claim.path,
      title: t("place", { session: claim.session, path: readable(claim.path) }),
    },
    make("span", {}, nameOf(claim)),
    age && make("small", { className: "quiet" }, age),
    isHolder && make("small", { className: "token" }, t("token", { token: String(claim.token) })),
    onUnlock && make("button", { type: "button", onclick: onUnlock }, t("unlock")),
  );
}

function card(service, recipe) {
  const [holders, waiting] = [recipe.claims.slice(0, recipe.holders), recipe.claims.slice(recipe.holders)];
  const counts = Object.entries(recipe.counts);
  const mayUnlock = canModify() && UNLOCKABLE.includes(recipe.kind);
  const hidden = recipe.length - recipe.claims.length;
  return make(
    "article",
    { className: "card line", "data-key": `${service} ${recipe.kind} ${recipe.path}` },
    make(
      "header",
      {},
      make("span", { className: `chip ${recipe.kind}` }, t(`kind.${recipe.kind}`)),
      make("h2", {}, make("a", { href: `#/data/${service}` }, readable(recipe.name))),
      make("small", { className: "quiet" }, service),
    ),
    counts.length > 0 &&
      make(
        "dl",
        { className: "counts" },
        counts.map(([name, count]) =>
          make(
            "div",
            { className: count && name === "dead" ? "bad" : "" },
            make("dd", {}, number(count)),
            make("dt", {}, t(`queue.${name}`)),
          ),
        ),
      ),
    holders.length > 0 &&
      make(
        "ul",
        { className: "people" },
        holders.map((claim) => claimRow(claim, true, mayUnlock && (() => unlock(service, recipe, claim)))),
      ),
    recipe.length > recipe.holders && [
      make("h3", {}, t(recipe.kind === "queue" ? "workers" : "waiting-for", { count: recipe.length - recipe.holders })),
      make(
        "ol",
        { className: "people" },
        waiting.map((claim) => claimRow(claim, false)),
        hidden > 0 && make("li", { className: "quiet" }, t("others", { count: hidden })),
      ),
    ],
  );
}

export function showLocks() {
  const byService = fetchView("locks", services(), canModify() ? "change" : "look");
  const all = Object.entries(byService).flatMap(([service, recipes]) => recipes.map((recipe) => [service, recipe]));
  const kinds = [...new Set(all.map(([, recipe]) => recipe.kind))];
  if (filter && !kinds.includes(filter)) filter = "";
  return make(
    "section",
    { className: "locks" },
    make(
      "header",
      {},
      make("h1", {}, t("view.locks")),
      make(
        "div",
        { className: "tabs" },
        kinds.length > 1 &&
          ["", ...kinds].map((kind) =>
            make(
              "button",
              {
                type: "button",
                "aria-pressed": String(kind === filter),
                onclick: () => {
                  filter = kind;
                  scheduleRender();
                },
              },
              t(kind ? `kind.${kind}` : "all"),
            ),
          ),
      ),
    ),
    all.length === 0 &&
      make(
        "div",
        { className: "card hint" },
        make("p", {}, t("locks.none")),
        make("pre", { className: "command" }, "quorate lock printer -- sleep 60"),
      ),
    make(
      "div",
      { className: "lines" },
      all.filter(([, recipe]) => !filter || recipe.kind === filter).map(([service, recipe]) => card(service, recipe)),
    ),
  );
}
