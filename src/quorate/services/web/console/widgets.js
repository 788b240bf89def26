// The elements that several views share.

import { make } from "./base.js";
import { choice, navigate, state } from "./state.js";
import { t } from "./words.js";

const SEARCH_DEBOUNCE_MS = 250; // delay between the last keystroke and the search
let searchTimer = 0;
const viewInAddress = () => location.hash.split(/[/?]/)[1]; // It changes before `state.view` and the page do.

export const button = (label, onclick, properties = {}) =>
  make("button", { type: "button", onclick, ...properties }, label);

/** Return a button that puts a choice into the address. It is pressed if `value` is `chosen`. */
export const choiceButton = (label, name, value, chosen = choice(name)) =>
  button(label, () => navigate({ [name]: value }), { "aria-pressed": String(value === chosen) });

/** Return the field for the choice `search`. It applies its text while the user types, or on another `event`. */
export function searchBox(label, { placeholder = label, event = "oninput" } = {}) {
  const apply = ({ target }) => {
    clearTimeout(searchTimer);
    const view = viewInAddress();
    const search = () => target.isConnected && view === viewInAddress() && navigate({ search: target.value });
    searchTimer = setTimeout(search, SEARCH_DEBOUNCE_MS);
  };
  return make("input", { type: "search", value: choice("search"), placeholder, "aria-label": label, [event]: apply });
}

/** Return a table that scrolls sideways. `columns` has names, or finished header cells. */
export function table(columns, rows, properties = {}) {
  const header = (name) =>
    name instanceof Node ? name : make("th", { scope: "col", className: `column-${name}` }, t(`column.${name}`));
  const head = make("thead", {}, make("tr", {}, columns.map(header)));
  const content = make("table", {}, head, make("tbody", {}, rows));
  return make("div", { className: "scrolls", tabIndex: 0, ...properties }, content);
}

/** Return a view's headline. `kind` is good, warn or bad. */
export function headline(kind, title, notes, key = "summary") {
  const heading = make("h1", {}, state.isDisconnected ? t("last-known", { text: title }) : title);
  return make(
    "section",
    { className: `summary ${kind}`, "data-key": key, "aria-live": "polite" },
    make("i", { className: "light", "aria-hidden": "true" }),
    make("div", {}, heading, make("p", { className: "quiet" }, notes.filter(Boolean).join(" · "))),
  );
}

/** Return a list of [name, value] pairs. */
export const facts = (pairs) =>
  make(
    "dl",
    { className: "facts" },
    pairs.filter(Boolean).map(([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value))),
  );
