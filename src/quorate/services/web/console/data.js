// The data browser: a paginated tree of keys, znodes or objects, with their values and history, and an editor.

import { make } from "./base.js";
import { confirm, runAction, showForm } from "./dialogs.js";
import { hasEventualObjects } from "./eventual.js";
import { request } from "./node.js";
import { canModify, localReport, scheduleRender, serversOf, services, shardedRouter, state } from "./state.js";
import { loadObjectTasks, showObjectTasks } from "./tasks.js";
import { decode, encode, formatsOf, readable } from "./values.js";
import { bytes, number, t, time } from "./words.js";

const SEARCH_DEBOUNCE_MS = 250; // delay between the last keystroke and the search
const EDITABLE_SERVICES = ["etcd", "zookeeper", "consul"];
const BUILT_IN_ZNODES = 4; // the root, /zookeeper and its two children
const directories = new Map(); // group and path -> { entries, next, isOpen }
let search = "";
let searchResults = null; // { entries, next, problem }, or null when not searching
let item = null; // the selected item: { path, ... }, with `isMissing` if it does not exist
let selectedFormat = "";
let historyIndex = 0; // index into item.history; 0 is the current value
let searchTimer = 0;
let service = "";
let group = null; // the ID of the service's group, which changes if the service is disabled and enabled again

const groupOf = (name) => localReport() && serversOf(localReport()).find((server) => server.service === name)?.group;
const keyOf = (path) => `${group}\n${path}`;
const query = (values) => `/-/data?${new URLSearchParams({ service, ...values })}`;

async function load(path, after = "") {
  const key = keyOf(path); // the user may select another service before the response arrives
  const page = await request(query({ view: "entries", path, after }));
  const cached = directories.get(key);
  const entries = after ? [...cached.entries, ...page.entries] : page.entries;
  directories.set(key, { entries, next: page.next, isOpen: true });
  scheduleRender();
}

function toggle(path) {
  const cached = directories.get(keyOf(path));
  if (cached?.isOpen) cached.isOpen = false;
  else return load(path);
  scheduleRender();
}

async function runSearch(after = "") {
  if (!search) searchResults = null;
  else {
    const text = search;
    const isQuery = service === "objects" && /^[^/?]+\?.*=/.test(text);
    const parameters = isQuery
      ? { view: "query", search, after }
      : { view: "entries", path: "", search: encode(search), after };
    const right = isQuery && canModify() ? "change" : "look";
    const page = await request(query(parameters), { right }).catch((error) => ({
      entries: [],
      next: after,
      problem: error.message,
    }));
    if (text !== search) return;
    searchResults = {
      entries: after ? [...searchResults.entries, ...page.entries] : page.entries,
      next: page.next,
      problem: page.problem,
    };
  }
  scheduleRender();
}

function onSearchInput(event) {
  search = event.target.value;
  clearTimeout(searchTimer);
  searchTimer = setTimeout(runSearch, SEARCH_DEBOUNCE_MS);
}

/** Return whether a directory is expanded, and its cached listing is not known to predate the key `path`. */
function isRevealed(directory, path) {
  const cached = directories.get(keyOf(directory));
  return (
    cached?.isOpen &&
    (cached.next || cached.entries.some((entry) => entry.path === path || path.startsWith(directoryOf(entry))))
  );
}

/** Expand all ancestor directories of a key. */
async function reveal(path) {
  if (!isRevealed("", path)) await load("");
  for (let index = path.indexOf("/"); index >= 0; index = path.indexOf("/", index + 1)) {
    const directory = path.slice(0, index + 1);
    const exists = directory !== "/" || directories.get(keyOf(""))?.entries.some((entry) => entry.path === directory);
    if (exists && !isRevealed(directory, path)) await load(directory);
  }
}

/** Update the URL to point to the selected item. */
function updateUrl(path) {
  state.subpath = path === null ? service : `${service}/${encodeURIComponent(path)}`;
  history.replaceState(null, "", `#/data/${state.subpath}`);
}

async function open(path) {
  updateUrl(path);
  const right = canModify() ? "change" : "look";
  item = (await request(query({ view: "item", path }), { right })) ?? { path, isMissing: true };
  if (service === "objects" && canModify()) item.tasks = loadObjectTasks(decode(path) ?? path);
  historyIndex = 0;
  scheduleRender();
}

async function remove() {
  const text = t("delete.text", { name: readable(item.path) });
  if (!(await confirm(t("delete"), text, t("delete.do")))) return;
  const { path } = item;
  if (await runAction(() => request("/delete", { body: { service, path }, right: "change" }))) {
    item = null;
    updateUrl(null);
    for (const directory of directories.values())
      directory.entries = directory.entries.filter((entry) => entry.path !== path);
    if (searchResults) searchResults.entries = searchResults.entries.filter((entry) => entry.path !== path);
    scheduleRender();
  }
}

// --- the editor --------------------------------------------------------------------------------------

const valueField = (value) => make("textarea", { className: "mono", rows: 12, spellcheck: false, value });

/** Return a function that sends a write to the current service, unless that service has been disabled meanwhile. */
function writer() {
  const [shownService, shownGroup] = [service, group];
  return (fields) =>
    groupOf(shownService) === shownGroup
      ? request("/put", { body: { service: shownService, ...fields }, right: "change" })
      : { problem: t("edit.disabled") };
}

async function create() {
  const parent = item?.path.slice(0, item.path.lastIndexOf("/") + 1) || (service === "zookeeper" ? "/" : "");
  const name = make("input", {
    className: "mono",
    required: true,
    spellcheck: false,
    autocomplete: "off",
    value: decode(parent) ?? "",
  });
  const value = valueField("");
  const fields = [
    make("label", {}, t("edit.key"), name),
    make("label", {}, t("edit.value"), value),
    service === "zookeeper" && make("p", { className: "quiet" }, t("create.znode")),
  ];
  const write = writer();
  let path;
  const submit = () => {
    path = encode(name.value);
    return write({ path, value: value.value });
  };
  if (!(await showForm(t("create.title", { service }), fields, submit))) return;
  for (const key of [...directories.keys()])
    if (keyOf(path).startsWith(key) && key !== keyOf("")) directories.delete(key);
  await Promise.all([open(path), load(""), runSearch()]);
  await reveal(path);
}

async function edit() {
  const { path, revision } = item;
  const original = decode(item.value);
  const value = valueField(original);
  const lineEnding = original.includes("\r\n") ? "\r\n" : "\n"; // a text field turns CRLF into LF
  const fields = [make("label", {}, t("edit.value"), value), make("p", { className: "quiet" }, t("edit.text"))];
  const write = writer();
  await showForm(t("edit.title", { name: readable(path) }), fields, () =>
    write({ path, revision, value: value.value.replaceAll("\n", lineEnding) }),
  );
  // After a conflict, this shows the other client's value.
  if (item?.path === path) await open(path);
}

// --- the tree ----------------------------------------------------------------------------------------

const directoryOf = (entry) => (entry.path.endsWith("/") ? entry.path : `${entry.path}/`);

function row(entry, level) {
  const directory = directories.get(keyOf(directoryOf(entry)));
  const isDirectory = entry.has_value === false || entry.descendants > 0;
  const isOpen = Boolean(directory?.isOpen) && isDirectory;
  const run = () => {
    if (entry.has_value !== false) open(entry.path);
    if (isDirectory) toggle(directoryOf(entry));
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
        "aria-expanded": isDirectory ? String(isOpen) : null,
        "aria-selected": String(item?.path === entry.path),
        style: `padding-left: ${level * 1.1 - 0.5}rem`,
        onclick: run,
      },
      make("i", { className: isDirectory ? (isOpen ? "open" : "closed") : "leaf", "aria-hidden": "true" }),
      make("span", {}, readable(entry.name) || "·"),
      entry.descendants > 0 && make("small", { className: "quiet" }, number(entry.descendants)),
    ),
    isOpen && branch(directory, directoryOf(entry), level + 1),
  );
}

function branch({ entries, next: more }, path, level, next = () => load(path, more)) {
  return make(
    "ul",
    { role: level === 1 ? "tree" : "group", "aria-label": level === 1 ? service : null },
    entries.map((entry) => row(entry, level)),
    more &&
      make(
        "li",
        { role: "none", "data-key": "\nmore" },
        make(
          "button",
          {
            type: "button",
            role: "treeitem",
            className: "row more",
            style: `padding-left: ${level * 1.1 + 0.6}rem`,
            onclick: next,
          },
          t("more"),
        ),
      ),
  );
}

function onTreeKeyDown(event) {
  const rows = [...event.currentTarget.querySelectorAll("[role=treeitem]")];
  const index = rows.indexOf(document.activeElement);
  const current = rows[index];
  const expanded = current?.getAttribute("aria-expanded");
  const steps = { ArrowDown: index + 1, ArrowUp: index - 1, Home: 0, End: rows.length - 1 };
  if (event.key in steps) rows[steps[event.key]]?.focus();
  else if ((event.key === "ArrowRight" && expanded === "false") || (event.key === "ArrowLeft" && expanded === "true"))
    current.click();
  else if (event.key === "ArrowLeft")
    rows
      .slice(0, index)
      .findLast((entry) => entry.ariaLevel < current.ariaLevel)
      ?.focus();
  else return;
  event.preventDefault();
}

// --- value details ----------------------------------------------------------------------------------

const formatMetadata = (name, value) =>
  name.endsWith("_ms") ? (value ? time(value) : t("unknown-time")) : typeof value === "number" ? number(value) : value;

function detail() {
  if (!item) return make("p", { className: "quiet hint" }, t("data.choose"));
  if (item.isMissing) return make("p", { className: "quiet hint" }, t("data.missing", { name: readable(item.path) }));
  const version = historyIndex ? item.history[historyIndex] : item;
  const mayEdit = canModify() && Boolean(item.revision) && item.value !== null;
  const formats = version.value === null ? {} : formatsOf(version.value);
  const chosen = selectedFormat in formats ? selectedFormat : Object.keys(formats)[0];
  return [
    make(
      "header",
      {},
      make("h2", { className: "mono" }, readable(item.path)),
      mayEdit &&
        make(
          "button",
          { type: "button", disabled: Boolean(item.edit_obstacle) || historyIndex > 0, onclick: edit },
          t("edit"),
        ),
      canModify() && make("button", { type: "button", onclick: remove }, t("delete")),
    ),
    version.value === null
      ? make("p", { className: "quiet" }, t(canModify() ? "data.unreadable" : "data.hidden"))
      : [
          make(
            "div",
            { className: "tabs", role: "group", "aria-label": t("data.form") },
            Object.keys(formats).map((name) =>
              make(
                "button",
                {
                  type: "button",
                  "aria-pressed": String(name === chosen),
                  onclick: () => {
                    selectedFormat = name;
                    scheduleRender();
                  },
                },
                t(`form.${name}`),
              ),
            ),
            make("span", { className: "quiet" }, bytes(version.size_bytes)),
          ),
          make("pre", { className: `value ${chosen}`, tabIndex: 0 }, formats[chosen]()),
          version.size_bytes > version.value.length &&
            make("p", { className: "quiet" }, t("data.cut", { size: bytes(version.value.length) })),
        ],
    mayEdit && item.edit_obstacle && make("p", { className: "quiet" }, t(`edit.obstacle.${item.edit_obstacle}`)),
    make(
      "dl",
      { className: "facts" },
      Object.entries(item.metadata).map(([name, value]) =>
        make("div", {}, make("dt", {}, t(`fact.${name}`)), make("dd", {}, formatMetadata(name, value))),
      ),
    ),
    item.history.length > 1 && [
      make("h3", {}, t("data.history")),
      make(
        "ol",
        { className: "history" },
        item.history.map((entry, index) =>
          make(
            "li",
            {},
            make(
              "button",
              {
                type: "button",
                "aria-pressed": String(index === historyIndex),
                onclick: () => {
                  historyIndex = index;
                  scheduleRender();
                },
              },
              make("b", {}, t("revision", { revision: entry.revision })),
              make(
                "span",
                { className: "quiet" },
                entry.at_ms ? `${time(entry.at_ms)} · ` : "",
                bytes(entry.size_bytes),
              ),
            ),
          ),
        ),
      ),
    ],
  ];
}

async function selectService(requestedService, path) {
  service = requestedService;
  group = groupOf(service);
  item = searchResults = null;
  search = "";
  if (path) open(decodeURIComponent(path));
  await load("");
  if (path) await reveal(decodeURIComponent(path));
}

function hasData(name) {
  // This node may hold no replica of the shards that have objects.
  if (shardedRouter(localReport(), name) || (name === "objects" && hasEventualObjects())) return true;
  const store = localReport().groups.find((each) => each.service === name)?.store ?? {};
  return store.keys > 0 || store.objects > 0 || store.znodes > BUILT_IN_ZNODES;
}

export function showData() {
  const [, requestedService, path] = /^(\w*)\/?(.*)$/.exec(state.subpath);
  const chosen =
    [requestedService, service].find((name) => services().includes(name)) ?? services().find(hasData) ?? services()[0];
  // A path from a disabled service must not select the item with the same path in another service.
  if (chosen !== service || groupOf(chosen) !== group) selectService(chosen, chosen === requestedService ? path : "");
  else if (path && requestedService === service && decodeURIComponent(path) !== item?.path && !item?.isMissing) {
    item = { path: decodeURIComponent(path), isMissing: true };
    open(item.path);
    reveal(item.path);
  }
  const root = directories.get(keyOf(""));
  return make(
    "section",
    { className: "data" },
    make(
      "div",
      { className: "card tree" },
      make(
        "div",
        { className: "tabs" },
        services().map((name) =>
          make("a", { href: `#/data/${name}`, "aria-current": name === service ? "true" : null }, name),
        ),
        canModify() &&
          EDITABLE_SERVICES.includes(service) &&
          make("button", { type: "button", className: "create", onclick: create }, t("create")),
      ),
      make("input", {
        type: "search",
        placeholder: t(service === "objects" ? "data.query" : "data.search"),
        "aria-label": t("data.search"),
        oninput: onSearchInput,
      }),
      make(
        "div",
        { className: "rows", onkeydown: onTreeKeyDown },
        searchResults ? branch(searchResults, "", 1, () => runSearch(searchResults.next)) : root && branch(root, "", 1),
        searchResults?.problem && make("p", { className: "bad hint", role: "alert" }, searchResults.problem),
        !searchResults?.problem &&
          !searchResults?.next &&
          (searchResults ?? root)?.entries.length === 0 &&
          make("p", { className: "quiet hint" }, t(searchResults ? "data.none" : "data.empty")),
      ),
    ),
    make(
      "div",
      { className: "card detail", "aria-live": "polite" },
      detail(),
      item?.tasks && showObjectTasks(item.tasks),
    ),
  );
}
