// Questions before what cannot be undone, and what a node refused.

import { $, make } from "./base.js";
import { t } from "./words.js";

function open(...content) {
  const dialog = $("dialog");
  dialog.replaceChildren(...content.flat());
  dialog.showModal();
  return dialog;
}

/** Whether somebody has said yes. */
export function confirm(title, text, action) {
  return new Promise((decide) => {
    const dialog = open(
      make("h2", {}, title),
      make("p", {}, text),
      make(
        "div",
        { className: "buttons" },
        make("button", { type: "button", autofocus: true, onclick: () => dialog.close() }, t("cancel")),
        make("button", { type: "button", className: "danger", onclick: () => dialog.close("yes") }, action),
      ),
    );
    dialog.returnValue = "";
    dialog.onclose = () => decide(dialog.returnValue === "yes");
  });
}

/** One of several things to do: [{ label, text, run }]. */
export function choose(title, choices) {
  const dialog = open(
    make("h2", {}, title),
    choices.map(({ label, text, run }) =>
      make("button", { type: "button", className: "choice", onclick: () => (dialog.close(), run()) }, make("b", {}, label), make("span", { className: "quiet" }, text)),
    ),
    make("div", { className: "buttons" }, make("button", { type: "button", onclick: () => dialog.close() }, t("cancel"))),
  );
  dialog.onclose = null;
}

export function tell(title, text) {
  const dialog = open(
    make("h2", {}, title),
    make("p", {}, text),
    make("div", { className: "buttons" }, make("button", { type: "button", className: "main", onclick: () => dialog.close() }, t("close"))),
  );
  dialog.onclose = null;
}

/** Run a change, and say why not if it was refused. */
export async function attempt(change) {
  try {
    const { problem, danger, done } = await change();
    if (!done) tell(t("not-done"), problem ?? danger ?? t("not-done.why"));
    return done;
  } catch (error) {
    tell(t("not-done"), error.message);
    return false;
  }
}
