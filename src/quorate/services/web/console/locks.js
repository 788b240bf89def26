// The locks view: holders and waiters of locks, elections and queues.

import { make } from "./base.js";
import { confirm, runAction, send } from "./dialogs.js";
import { loadView, outcomeOfAll } from "./fresh.js";
import { showDeadLetters } from "./letters.js";
import { canModify, choice, services, state } from "./state.js";
import { readable } from "./values.js";
import { button, choiceButton } from "./widgets.js";
import { duration, number, t } from "./words.js";

const UNLOCKABLE = ["lock", "election", "rwlock", "semaphore"];
const MAX_RECIPES = 500; // the most that a node lists for one service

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
  if (await confirm(t("unlock"), text, t("unlock.do")))
    await runAction(() => send("/unlock", { service, path, token }));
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
    onUnlock && button(t("unlock"), onUnlock),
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
    recipe.counts.dead > 0 &&
      make(
        "a",
        { href: `#/locks?${new URLSearchParams({ service, dead: recipe.path })}` },
        t("letters", { name: readable(recipe.name) }),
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
  if (choice("dead")) return showDeadLetters(choice("service"), choice("dead"));
  // A delayed job becomes due without a write.
  const sources = services().map((service) => loadView(service, "locks", {}, { isTimed: true }));
  const all = sources.flatMap(({ parameters, data }) => (data ?? []).map((recipe) => [parameters.service, recipe]));
  const kinds = [...new Set(all.map(([, recipe]) => recipe.kind))];
  const filter = kinds.includes(choice("kind")) ? choice("kind") : "";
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
          ["", ...kinds].map((kind) => choiceButton(t(kind ? `kind.${kind}` : "all"), "kind", kind, filter)),
      ),
    ),
    outcomeOfAll(
      sources,
      all.length === 0 && [t("locks.none"), " ", make("code", {}, "quorate lock printer -- sleep 60")],
    ),
    sources.some(({ data }) => data?.length >= MAX_RECIPES) &&
      make("p", { className: "warn" }, t("locks.cut", { count: MAX_RECIPES })),
    make(
      "div",
      { className: "lines" },
      all.filter(([, recipe]) => !filter || recipe.kind === filter).map(([service, recipe]) => card(service, recipe)),
    ),
  );
}
