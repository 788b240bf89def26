// Modal dialogs: confirmation of irreversible actions, forms, action menus and error messages. Every change goes
// through `runAction` or `showForm`, and its request names the state that the user saw.

import { $, make } from "./base.js";
import { refresh } from "./fresh.js";
import { request } from "./node.js";
import { scheduleRender } from "./state.js";
import { button } from "./widgets.js";
import { t } from "./words.js";

const inFlight = new Map(); // request -> its response

/** Send a change, unless the same one is still in flight. Then load the displayed data again. */
export function send(path, body) {
  const key = JSON.stringify([path, body]);
  const finish = () => {
    inFlight.delete(key);
    refresh();
  };
  if (!inFlight.has(key)) inFlight.set(key, request(path, { body, right: "change" }).finally(finish));
  scheduleRender();
  return inFlight.get(key);
}

/** Return the notice that a change is in flight, if one is. During an outage, it can wait long and then be applied. */
export const inFlightNotice = () => (inFlight.size ? [make("p", { className: "in-flight" }, t("in-flight"))] : []);

function openDialog(...content) {
  const dialog = /** @type {HTMLDialogElement} */ ($("dialog"));
  dialog.replaceChildren(...content.flat());
  dialog.ariaLabel = dialog.querySelector("h2").textContent;
  dialog.returnValue = "";
  dialog.showModal();
  return dialog;
}

/** Show a confirmation dialog. Resolves to true if the user confirms. */
export function confirm(title, text, action, dismissal = t("cancel")) {
  return new Promise((resolve) => {
    const dialog = openDialog(
      make("h2", {}, title),
      make("p", {}, text),
      make(
        "div",
        { className: "buttons" },
        button(dismissal, () => dialog.close(), { autofocus: true }),
        button(action, () => dialog.close("yes"), { className: "danger" }),
      ),
    );
    dialog.onclose = () => resolve(dialog.returnValue === "yes");
  });
}

/** Show a menu of actions. `choices` is [{ label, text, run }]. */
export function choose(title, choices) {
  const dialog = openDialog(
    make("h2", {}, title),
    choices.map(({ label, text }, index) =>
      button([make("b", {}, label), make("span", { className: "quiet" }, text)], () => dialog.close(String(index)), {
        className: "choice",
      }),
    ),
    make(
      "div",
      { className: "buttons" },
      button(t("cancel"), () => dialog.close()),
    ),
  );
  dialog.onclose = () => choices[dialog.returnValue]?.run();
}

export function showMessage(title, text) {
  const dialog = openDialog(
    make("h2", {}, title),
    make("p", {}, text),
    make(
      "div",
      { className: "buttons" },
      button(t("close"), () => dialog.close(), { className: "main" }),
    ),
  );
  dialog.onclose = null;
}

/** Run a change. Resolves to null if it succeeded, otherwise to the title and the text of an error message. */
async function failureOf(change) {
  try {
    const { problem, danger, done } = await change();
    return done ? null : [t("not-done"), problem ?? danger ?? t("not-done.why")];
  } catch (error) {
    return error.isRejection
      ? [t("not-done"), error.message]
      : [t("in-doubt"), t("in-doubt.text", { problem: error.message })];
  }
}

/** Run an action and show the reason in a dialog if it fails. Resolves to whether it succeeded. */
export async function runAction(change) {
  const failure = await failureOf(change);
  if (failure) showMessage(...failure);
  return !failure;
}

/**
 * Show a form that runs `change` when it is submitted, and keeps its input if that fails. Resolves to whether it
 * succeeded.
 */
export function showForm(title, fields, change) {
  return new Promise((resolve) => {
    const message = make("div", { role: "alert" });
    const cancel = button(t("cancel"), () => dialog.close());
    const save = make("button", { className: "main" }, t("save"));
    const onsubmit = async (event) => {
      event.preventDefault();
      save.disabled = cancel.disabled = true;
      message.replaceChildren();
      const failure = await failureOf(change);
      save.disabled = cancel.disabled = false;
      // A browser lets the user close any dialog, even while the request is in flight.
      if (!dialog.open || !form.isConnected) failure && showMessage(...failure);
      else if (failure) message.append(make("b", { className: "bad" }, failure[0]), make("p", {}, failure[1]));
      else dialog.close("yes");
    };
    const form = make(
      "form",
      { className: "editor", onsubmit },
      make("h2", {}, title),
      fields,
      message,
      make("div", { className: "buttons" }, cancel, save),
    );
    const dialog = openDialog(form);
    dialog.onclose = () => resolve(dialog.returnValue === "yes");
  });
}
