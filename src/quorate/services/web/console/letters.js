// The dead letters of a job queue, which operators can read, retry or discard.

import { make } from "./base.js";
import { confirm, runAction, send } from "./dialogs.js";
import { loadView, outcomeOf } from "./fresh.js";
import { canModify } from "./state.js";
import { decode, readable, showValue } from "./values.js";
import { button, facts } from "./widgets.js";
import { number, t, time } from "./words.js";

const MAX_DATE_MS = 8.64e15; // another tool may have stored any number

async function change(action, service, { id, path, revision }) {
  const title = t(`letter.${action}.do`);
  if (await confirm(title, t(`letter.${action}.text`, { id: readable(id) }), title))
    await runAction(() => send(`/dead-letters/${action}`, { service, path, revision }));
}

function card(service, letter) {
  const actions = ["retry", "discard"].map((action) =>
    button(t(`letter.${action}`), () => change(action, service, letter)),
  );
  return make(
    "article",
    { className: "card detail letter", "data-key": letter.path, "aria-label": readable(letter.id) },
    make("header", {}, make("h2", { className: "mono" }, readable(letter.id)), canModify() && actions),
    Boolean(letter.error) && make("p", { className: "bad" }, decode(letter.error) ?? readable(letter.error)),
    letter.value === null
      ? make("p", { className: "quiet" }, t(canModify() ? "letter.secret" : "data.hidden"))
      : showValue(letter),
    facts([
      letter.function && [t("letter.function"), readable(letter.function)],
      [t("column.attempts"), number(letter.attempts)],
      letter.failed_ms > 0 && letter.failed_ms < MAX_DATE_MS && [t("column.failed"), time(letter.failed_ms)],
    ]),
    Boolean(letter.traceback) &&
      make(
        "details",
        {},
        make("summary", {}, t("letter.traceback")),
        make("pre", {}, decode(letter.traceback) ?? readable(letter.traceback)),
      ),
  );
}

/** Show the dead letters of the queue with the key prefix `path`. */
export function showDeadLetters(service, path) {
  const source = loadView(service, "dead-letters", { path });
  const name = readable(path).split("/").at(-2)?.replaceAll("%2F", "/").replaceAll("%25", "%");
  return make(
    "section",
    { "data-key": "letters" },
    make("a", { href: "#/locks" }, t("letters.back")),
    make("h1", {}, t("letters", { name })),
    source.data?.entries.map((letter) => card(service, letter)),
    outcomeOf(source, !source.data?.entries.length && t("tasks.failed.none")),
  );
}
