// Keys, znodes and objects as trees, a page at a time, with their values and what they were.

import { make } from "./base.js";
import { attempt, confirm } from "./dialogs.js";
import { ask } from "./node.js";
import { changed, mayChange, services, state } from "./state.js";
import { bytes, number, t, time } from "./words.js";
import { encode, formsOf, readable } from "./values.js";

const WAIT_MS = 250; // for somebody to type on
const folders = new Map(); // service and path -> { entries, next, isOpen }
let search = "";
let found = null; // of the search
let item = null; // { path, ... } that is shown, { isMissing } if it has gone
let form = "";
let former = 0; // of its history
let typing = 0;
let service = "";

const keyOf = (path) => `${service}\n${path}`;
const query = (values) => `/-/data?${new URLSearchParams({ service, ...values })}`;

async function load(path, after = "") {
  const page = await ask(query({ view: "entries", path, after }));
  const known = folders.get(keyOf(path));
  const entries = after ? [...known.entries, ...page.entries] : page.entries;
  folders.set(keyOf(path), { entries, next: page.next, isOpen: true });
  changed();
}

function toggle(path) {
  const known = folders.get(keyOf(path));
  if (known?.isOpen) known.isOpen = false;
  else return load(path);
  changed();
}

async function look(after = "") {
  if (!search) found = null;
  else {
    const page = await ask(query({ view: "entries", path: "", search: encode(search), after }));
    found = { entries: after ? [...found.entries, ...page.entries] : page.entries, next: page.next };
  }
  changed();
}

function type(event) {
  search = event.target.value;
  clearTimeout(typing);
  typing = setTimeout(look, WAIT_MS);
}

/** Open the folders above a key. */
async function reveal(path) {
  for (let at = path.indexOf("/"); at >= 0; at = path.indexOf("/", at + 1)) {
    const folder = path.slice(0, at + 1);
    const isThere = folder !== "/" || folders.get(keyOf(""))?.entries.some((entry) => entry.path === folder);
    if (isThere && !folders.get(keyOf(folder))?.isOpen) await load(folder);
  }
}

/** The address names what is shown. */
function name(path) {
  state.rest = path === null ? service : `${service}/${encodeURIComponent(path)}`;
  history.replaceState(null, "", `#/data/${state.rest}`);
}

async function open(path) {
  name(path);
  const right = mayChange() ? "change" : "look";
  item = (await ask(query({ view: "item", path }), { right })) ?? { path, isMissing: true };
  former = 0;
  changed();
}

async function remove() {
  const text = t("delete.text", { name: readable(item.path) });
  if (!(await confirm(t("delete"), text, t("delete.do")))) return;
  const { path } = item;
  if (await attempt(() => ask("/delete", { body: { service, path }, right: "change" }))) {
    item = null;
    name(null);
    for (const folder of folders.values()) folder.entries = folder.entries.filter((entry) => entry.path !== path);
    if (found) found.entries = found.entries.filter((entry) => entry.path !== path);
    changed();
  }
}

// --- the tree ----------------------------------------------------------------------------------------

const folderOf = (entry) => (entry.path.endsWith("/") ? entry.path : `${entry.path}/`);

function row(entry, level) {
  const folder = folders.get(keyOf(folderOf(entry)));
  const isFolder = entry.has_value === false || entry.descendants > 0;
  const isOpen = Boolean(folder?.isOpen) && isFolder;
  const run = () => {
    if (entry.has_value !== false) open(entry.path);
    if (isFolder) toggle(folderOf(entry));
  };
  return make(
    "li",
    { role: "none", "data-key": entry.path },
    make(
      "button",
      {
        type: "button",
        role: "treeitem",
        className: "row",
        "aria-level": level,
        "aria-expanded": isFolder ? String(isOpen) : null,
        "aria-selected": String(item?.path === entry.path),
        style: `padding-left: ${level * 1.1 - 0.5}rem`,
        onclick: run,
      },
      make("i", { className: isFolder ? (isOpen ? "open" : "closed") : "leaf", "aria-hidden": "true" }),
      make("span", {}, readable(entry.name) || "·"),
      entry.descendants > 0 && make("small", { className: "quiet" }, number(entry.descendants)),
    ),
    isOpen && branch(folder, folderOf(entry), level + 1),
  );
}

function branch({ entries, next: more }, path, level, next = () => load(path, more)) {
  return make(
    "ul",
    { role: level === 1 ? "tree" : "group", "aria-label": level === 1 ? service : null },
    entries.map((entry) => row(entry, level)),
    more && make("li", { role: "none", "data-key": "\nmore" }, make("button", { type: "button", role: "treeitem", className: "row more", style: `padding-left: ${level * 1.1 + 0.6}rem`, onclick: next }, t("more"))),
  );
}

function move(event) {
  const rows = [...event.currentTarget.querySelectorAll("[role=treeitem]")];
  const at = rows.indexOf(document.activeElement);
  const current = rows[at];
  const expanded = current?.getAttribute("aria-expanded");
  const steps = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: rows.length - 1 };
  if (event.key in steps) rows[steps[event.key]]?.focus();
  else if ((event.key === "ArrowRight" && expanded === "false") || (event.key === "ArrowLeft" && expanded === "true")) current.click();
  else if (event.key === "ArrowLeft") rows.slice(0, at).findLast((each) => each.ariaLevel < current.ariaLevel)?.focus();
  else return;
  event.preventDefault();
}

// --- a value -----------------------------------------------------------------------------------------

const fact = (name, value) => (name.endsWith("_ms") ? (value ? time(value) : t("unknown-time")) : typeof value === "number" ? number(value) : value);

function detail() {
  if (!item) return make("p", { className: "quiet hint" }, t("data.choose"));
  if (item.isMissing) return make("p", { className: "quiet hint" }, t("data.missing", { name: readable(item.path) }));
  const shown = former ? item.history[former] : item;
  const forms = shown.value === null ? {} : formsOf(shown.value);
  const chosen = form in forms ? form : Object.keys(forms)[0];
  return [
    make("header", {}, make("h2", { className: "mono" }, readable(item.path)), mayChange() && make("button", { type: "button", onclick: remove }, t("delete"))),
    shown.value === null
      ? make("p", { className: "quiet" }, t("data.hidden"))
      : [
          make(
            "div",
            { className: "tabs", role: "group", "aria-label": t("data.form") },
            Object.keys(forms).map((name) => make("button", { type: "button", "aria-pressed": String(name === chosen), onclick: () => ((form = name), changed()) }, t(`form.${name}`))),
            make("span", { className: "quiet" }, bytes(shown.size_bytes)),
          ),
          make("pre", { className: `value ${chosen}`, tabIndex: 0 }, forms[chosen]()),
          shown.size_bytes > shown.value.length && make("p", { className: "quiet" }, t("data.cut", { size: bytes(shown.value.length) })),
        ],
    make("dl", { className: "facts" }, Object.entries(item.metadata).map(([name, value]) => make("div", {}, make("dt", {}, t(`fact.${name}`)), make("dd", {}, fact(name, value))))),
    item.history.length > 1 && [
      make("h3", {}, t("data.history")),
      make(
        "ol",
        { className: "history" },
        item.history.map((each, at) =>
          make("li", {}, make("button", { type: "button", "aria-pressed": String(at === former), onclick: () => ((former = at), changed()) }, make("b", {}, t("revision", { revision: each.revision })), make("span", { className: "quiet" }, each.at_ms ? time(each.at_ms) : "", " ", bytes(each.size_bytes)))),
        ),
      ),
    ],
  ];
}

async function choose(wanted, path) {
  service = wanted;
  item = found = null;
  search = "";
  if (path) open(decodeURIComponent(path));
  if (!folders.has(keyOf(""))) await load("");
  if (path) await reveal(decodeURIComponent(path));
}

export function showData() {
  const [, wanted, path] = /^(\w*)\/?(.*)$/.exec(state.rest);
  const chosen = services().includes(wanted) ? wanted : service || services()[0];
  if (chosen !== service) choose(chosen, path);
  else if (path && wanted === service && decodeURIComponent(path) !== item?.path && !item?.isMissing) {
    item = { path: decodeURIComponent(path), isMissing: true };
    open(item.path);
    reveal(item.path);
  }
  const root = folders.get(keyOf(""));
  return make(
    "section",
    { className: "data" },
    make(
      "div",
      { className: "card tree" },
      make("div", { className: "tabs" }, services().map((name) => make("a", { href: `#/data/${name}`, "aria-current": name === service ? "true" : null }, name))),
      make("input", { type: "search", placeholder: t("data.search"), "aria-label": t("data.search"), oninput: type }),
      make(
        "div",
        { className: "rows", onkeydown: move },
        found ? branch(found, "", 1, () => look(found.next)) : root && branch(root, "", 1),
        (found ?? root)?.entries.length === 0 && make("p", { className: "quiet hint" }, t(found ? "data.none" : "data.empty")),
      ),
    ),
    make("div", { className: "card detail", "aria-live": "polite" }, detail()),
  );
}
