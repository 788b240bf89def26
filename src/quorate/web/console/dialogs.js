// Modal dialogs: confirmation of irreversible actions, action menus and error messages.

import { $, make } from "./base.js";
import { t } from "./words.js";

function openDialog(...content) {
  const dialog = $("dialog");
  dialog.replaceChildren(...content.flat());
  dialog.showModal();
  return dialog;
}

/** Show a confirmation dialog. Resolves to true if the user confirms. */
export function confirm(title, text, action) {
  return new Promise((resolve) => {
    const dialog = openDialog(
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
    dialog.onclose = () => resolve(dialog.returnValue === "yes");
  });
}

/** Show a menu of actions. `choices` is [{ label, text, run }]. */
export function choose(title, choices) {
  const dialog = openDialog(
    make("h2", {}, title),
    choices.map(({ label, text, run }) =>
      make("button", { type: "button", className: "choice", onclick: () => (dialog.close(), run()) }, make("b", {}, label), make("span", { className: "quiet" }, text)),
    ),
    make("div", { className: "buttons" }, make("button", { type: "button", onclick: () => dialog.close() }, t("cancel"))),
  );
  dialog.onclose = null;
}

export function showMessage(title, text) {
  const dialog = openDialog(
    make("h2", {}, title),
    make("p", {}, text),
    make("div", { className: "buttons" }, make("button", { type: "button", className: "main", onclick: () => dialog.close() }, t("close"))),
  );
  dialog.onclose = null;
}

/** Run an action and show the reason in a dialog if it fails. Resolves to whether it succeeded. */
export async function runAction(change) {
  try {
    const { problem, danger, done } = await change();
    if (!done) showMessage(t("not-done"), problem ?? danger ?? t("not-done.why"));
    return done;
  } catch (error) {
    showMessage(t("not-done"), error.message);
    return false;
  }
}
