// The data browser: a paginated tree of keys, znodes or objects, with their values and history, and an editor.

import { make } from "./base.js";
import { confirm, runAction, send, showForm } from "./dialogs.js";
import { groupOf, loadView, outcomeOf } from "./fresh.js";
import {
  canModify,
  choice,
  hasEventualObjects,
  localReport,
  navigate,
  scheduleRender,
  services,
  shardedRouter,
  state,
} from "./state.js";
import { showObjectTasks } from "./tasks.js";
import { decode, encode, readable, showValue } from "./values.js";
import { button, choiceButton, facts, searchBox } from "./widgets.js";
import { bytes, number, t, time } from "./words.js";

const EDITABLE_SERVICES = ["etcd", "zookeeper", "consul"];
const BUILT_IN_ZNODES = 4; // the root, /zookeeper and its two children
const openDirectories = new Set(); // the results of `keyOf`
let service = "";
let selected = ""; // the path in the address

const keyOf = (path) => `${groupOf(service)}\n${path}`;
const select = (path) => navigate({ revision: "" }, path ? `${service}/${encodeURIComponent(path)}` : service);

function toggle(directory) {
  if (!openDirectories.delete(keyOf(directory))) openDirectories.add(keyOf(directory));
  scheduleRender();
}

// --- the editor --------------------------------------------------------------------------------------

const valueField = (value) => make("textarea", { className: "mono", rows: 12, spellcheck: false, value });

/** Return a function that sends a change to the current service, unless that service has been disabled meanwhile. */
function writer(route) {
  const [shownService, shownGroup] = [service, groupOf(service)];
  return (fields) =>
    groupOf(shownService) === shownGroup
      ? send(route, { service: shownService, ...fields })
      : { problem: t("edit.disabled") };
}

async function remove({ path, revision }) {
  const write = writer("/delete");
  if (!(await confirm(t("delete"), t("delete.text", { name: readable(path) }), t("delete.do")))) return;
  if ((await runAction(() => write({ path, revision }))) && state.view === "data" && selected === path) select("");
}

async function create() {
  const parent = selected.slice(0, selected.lastIndexOf("/") + 1) || (service === "zookeeper" ? "/" : "");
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
  const write = writer("/put");
  let path;
  const submit = () => {
    path = encode(name.value);
    return write({ path, value: value.value });
  };
  if ((await showForm(t("create.title", { service }), fields, submit)) && state.view === "data") select(path);
}

async function edit(item) {
  const { path, revision } = item;
  const original = decode(item.value);
  const value = valueField(original);
  const lineEnding = original.includes("\r\n") ? "\r\n" : "\n"; // a text field turns CRLF into LF
  const fields = [make("label", {}, t("edit.value"), value), make("p", { className: "quiet" }, t("edit.text"))];
  const write = writer("/put");
  await showForm(t("edit.title", { name: readable(path) }), fields, () =>
    write({ path, revision, value: value.value.replaceAll("\n", lineEnding) }),
  );
}

// --- the tree ----------------------------------------------------------------------------------------

const directoryOf = (entry) => (entry.path.endsWith("/") ? entry.path : `${entry.path}/`);

function row(entry, level) {
  const isDirectory = entry.has_value === false || entry.descendants > 0;
  const isOpen = openDirectories.has(keyOf(directoryOf(entry))) && isDirectory;
  const run = () => {
    if (entry.has_value !== false) select(entry.path);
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
        "aria-selected": String(selected === entry.path),
        style: `padding-left: ${level * 1.1 - 0.5}rem`,
        onclick: run,
      },
      make("i", { className: isDirectory ? (isOpen ? "open" : "closed") : "leaf", "aria-hidden": "true" }),
      make("span", {}, readable(entry.name) || "·"),
      entry.descendants > 0 && make("small", { className: "quiet" }, number(entry.descendants)),
    ),
    isOpen && branch(loadView(service, "entries", { path: directoryOf(entry) }), level + 1),
  );
}

/** Return the rows of a listing. Only the top level has an `emptyText`. */
function branch(source, level, emptyText = "") {
  const entries = source.data?.entries ?? [];
  const outcome = outcomeOf(source, entries.length === 0 && emptyText);
  const rows = entries.map((entry) => row(entry, level));
  if (level === 1) return [source.data && make("ul", { role: "tree", "aria-label": service }, rows), outcome];
  // A tree may contain only items.
  for (const element of outcome)
    Object.assign(element, { role: "treeitem", className: `row more ${element.role ? "bad" : ""}` });
  const indent = `padding-left: ${level * 1.1}rem`;
  return make(
    "ul",
    { role: "group" },
    rows,
    make("li", { role: "none", "data-key": "\nmore", style: indent }, outcome),
  );
}

function tree() {
  const search = choice("search");
  const source =
    service === "objects" && /^[^/?]+\?.*=/.test(search)
      ? loadView(service, "query", { search })
      : loadView(service, "entries", { path: "", search: encode(search) });
  return branch(source, 1, t(search ? "data.none" : "data.empty"));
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
  name.endsWith("_ms") ? (value ? time(value) : t("unknown-time")) : String(value);

function showHistory(versions) {
  const entry = ({ revision, at_ms: at, size_bytes: size }, index) => {
    const label = [
      make("b", {}, t("revision", { revision: String(revision) })),
      make("span", { className: "quiet" }, at ? `${time(at)} · ` : "", bytes(size)),
    ];
    return make("li", {}, choiceButton(label, "revision", index ? String(revision) : ""));
  };
  return [make("h3", {}, t("data.history")), make("ol", { className: "history" }, versions.map(entry))];
}

function detail() {
  if (!selected) return make("p", { className: "quiet hint" }, t("data.choose"));
  const source = loadView(service, "item", { path: selected });
  const item = source.data;
  if (!item) return outcomeOf(source, t("data.missing", { name: readable(selected) }));
  const isCurrent = ["", item.revision].includes(choice("revision"));
  const version = isCurrent ? item : item.history.find(({ revision }) => String(revision) === choice("revision"));
  const mayEdit = canModify() && EDITABLE_SERVICES.includes(service) && item.value !== null;
  const noValue = !version ? "data.forgotten" : canModify() ? "data.unreadable" : "data.hidden";
  return [
    make(
      "header",
      {},
      make("h2", { className: "mono" }, readable(item.path)),
      mayEdit && button(t("edit"), () => edit(item), { disabled: Boolean(item.edit_obstacle) || !isCurrent }),
      canModify() && button(t("delete"), () => remove(item), { disabled: !isCurrent }),
    ),
    outcomeOf(source),
    version && version.value !== null ? showValue(version) : make("p", { className: "quiet" }, t(noValue)),
    mayEdit && item.edit_obstacle && make("p", { className: "quiet" }, t(`edit.obstacle.${item.edit_obstacle}`)),
    facts(Object.entries(item.metadata).map(([name, value]) => [t(`fact.${name}`), formatMetadata(name, value)])),
    (item.history.length > 1 || !version) && showHistory(item.history),
    service === "objects" && canModify() && showObjectTasks(decode(item.path) ?? item.path),
  ];
}

function hasData(name) {
  // This node may hold no replica of the shards that have objects.
  if (shardedRouter(localReport(), name) || (name === "objects" && hasEventualObjects())) return true;
  const store = localReport().groups.find((each) => each.service === name)?.store ?? {};
  return store.keys > 0 || store.objects > 0 || store.znodes > BUILT_IN_ZNODES;
}

/** Take the service and the selected path from the address, and expand the directories of a new selection. */
function readAddress() {
  const [, requested, encodedPath] = /^(\w*)\/?(.*)$/.exec(state.subpath);
  const before = keyOf(selected);
  service = [requested, service].find((name) => services().includes(name)) ?? services().find(hasData) ?? services()[0];
  // A path from a disabled service must not select the item with the same path in another service. Unlike
  // `decodeURIComponent`, `URLSearchParams` accepts a stray percent sign.
  const escaped = encodedPath.replace(/[+&]/g, encodeURIComponent);
  selected = service === requested ? new URLSearchParams(`path=${escaped}`).get("path") : "";
  if (keyOf(selected) === before) return;
  for (const { index } of selected.matchAll(/\//g)) openDirectories.add(keyOf(selected.slice(0, index + 1)));
}

export function showData() {
  readAddress();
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
        canModify() && EDITABLE_SERVICES.includes(service) && button(t("create"), create, { className: "create" }),
      ),
      searchBox(t("data.search"), { placeholder: t(service === "objects" ? "data.query" : "data.search") }),
      make("div", { className: "rows", onkeydown: onTreeKeyDown }, tree()),
    ),
    make("div", { className: "card detail", "aria-live": "polite" }, detail()),
  );
}
