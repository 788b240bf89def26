// The laboratory's settings, the panels beside the stage, and the menus of a node and of a message.

import { $, make, update } from "./base.js";
import { act, change, hasViolation, linkFields, open, pause, state } from "./session.js";
import { language, t } from "./words.js";

const NODE_COUNTS = [3, 4, 5, 6, 7];
const MAX_SEED = 999_999_999;
const VALUE_PATTERN = "[A-Za-z][A-Za-z0-9=_\\-]{0,11}";
const MESSAGE_ACTIONS = ["deliver", "drop", "delay", "duplicate"];
const READ_LEVELS = ["strong", "session", "eventual"];
/** Each action on a node, and whether it has an effect on that node. */
const NODE_ACTIONS = {
  write: (node) => node.is_up,
  crash: (node) => node.is_up,
  restart: (node) => !node.is_up,
  timeout: (node) => node.is_up,
  partition: () => true,
};

export const say = (text) => globalThis.QuoratePlayer.translate(text, language);
export const button = (label, onclick, properties = {}) =>
  make("button", { type: "button", onclick, ...properties }, label);
export const protocolsOf = ({ settings }) =>
  [settings?.protocol, settings?.compare]
    .filter(Boolean)
    .map((name) => state.catalog.protocols.find((each) => each.name === name));
export const toggleTimers = () => act("toggle-timers");

const canAct = (view) => Boolean(view.settings) && !hasViolation(view);
const canRead = (view) => protocolsOf(view).some((protocol) => protocol.serves_reads);
const toggle = (label, isOn, onclick, properties = {}) =>
  button(label, onclick, { role: "switch", "aria-checked": String(isOn), ...properties });
const toggled = (items, item) => (items.includes(item) ? items.filter((each) => each !== item) : [...items, item]);

/** Submit the typed value, and clear its field. The server chooses a missing node or value. */
export function write(node) {
  const field = /** @type {HTMLInputElement} */ ($("value"));
  if (!field?.reportValidity()) return;
  act(["write", node, field.value].filter(Boolean).join(":"));
  field.value = "";
  if (field.matches(":focus")) $("write").focus(); // The keyboard shortcuts do not work inside the field.
}

function actOnNode(name, id) {
  if (name === "write") return write(id);
  act(`${name === "partition" ? "toggle-partition" : name}:${id}`);
}

// --- Settings ---

/** Start a new run with some settings changed. Rules stay switched off only if the protocols stay the same. */
function startRun(changed = {}) {
  change(({ settings, scenario }) => {
    const keepsRules = !scenario && !("protocol" in changed || "compare" in changed);
    return { ...settings, off: keepsRules ? settings.off.join(",") : "", ...changed };
  });
}

export function renderSettings({ settings, scenario }) {
  const protocols = state.catalog.protocols.map((each) => [each.name, say(each.title)]);
  const scenarios = Object.entries(state.catalog.titles).map(([name, title]) => [name, say(title)]);
  const field = (id, control) =>
    make("div", { className: `field ${id}` }, make("label", { htmlFor: id }, t(`setting.${id}`)), control);
  const menu = (id, options, choose = (value) => startRun({ [id]: value })) =>
    field(
      id,
      make(
        "select",
        { id, onchange: ({ target }) => choose(target.value) },
        options.map(([value, label]) => make("option", { value }, label)),
      ),
    );
  const onSeed = ({ target }) => target.reportValidity() && startRun({ seed: target.valueAsNumber });
  update(
    $("settings"),
    menu("protocol", protocols),
    menu("compare", [["", t("nothing")], ...protocols]),
    menu(
      "nodes",
      NODE_COUNTS.map((count) => [count, count]),
    ),
    field(
      "seed",
      make("input", { id: "seed", type: "number", min: 0, max: MAX_SEED, required: true, onchange: onSeed }),
    ),
    button(t("new-run"), () => startRun()),
    menu("scenario", [["", t("free-run")], ...scenarios], (name) => (name ? open(`scenario=${name}`) : startRun())),
  );
  for (const id of ["protocol", "compare", "nodes", "seed"])
    Object.assign($(id), { value: settings?.[id] ?? "", disabled: !settings && id !== "protocol" });
  /** @type {HTMLSelectElement} */ ($("scenario")).value = scenario;
}

// --- Panels ---

export function panels(view) {
  const panel = (id, ...children) =>
    make("section", { id, className: "card" }, make("h2", {}, t(`panel.${id}`)), children);
  return [
    view.scenario !== "" && panel("about", scenarioPanel(view)),
    view.settings && panel("actions", actionsPanel(view)),
    view.settings && panel("messages", messagesPanel(view)),
    view.scenario === "" &&
      panel(
        "rules",
        [...new Set(protocolsOf(view))].map((protocol) => rulesPanel(view, protocol)),
      ),
  ];
}

function scenarioPanel(view) {
  const rules = protocolsOf(view).flatMap((protocol) =>
    protocol.rules.filter((rule) => rule.scenario === view.scenario),
  );
  const toggleBroken = () => change(({ scenario, broken }) => ({ scenario, broken: broken ? "" : 1 }));
  return [
    make("p", {}, say(state.catalog.scenarios[view.scenario])),
    toggle(t("broken"), view.broken, toggleBroken, { id: "broken" }),
    rules.map((rule) =>
      make(
        "p",
        { className: view.broken ? "bad" : "quiet" },
        t(view.broken ? "rule.off" : "rule.on", { rule: say(rule.description) }),
      ),
    ),
    make("p", { className: "quiet" }, t(view.settings ? "take-over" : "recording")),
  ];
}

function actionsPanel(view) {
  const { nodes } = view.frames[0];
  // A button without effect is only dimmed, because an action that is still queued may give it one.
  const nodeButton = (name, node) => {
    const title = t(`node.${name}`, { node: node.id });
    const properties = {
      title,
      "aria-label": title,
      "aria-pressed": name === "partition" && String(node.side !== 0),
      className: NODE_ACTIONS[name](node) ? "" : "dimmed",
    };
    return button(node.id, () => actOnNode(name, node.id), properties);
  };
  const readButton = (node) => {
    const title = t("node.read", { node: node.id });
    return button(node.id, (event) => openMenu(event.currentTarget, title, readChoices(node)), {
      title,
      "aria-label": title,
      className: node.is_up ? "" : "dimmed",
    });
  };
  const row = (name, buttonOf) =>
    make(
      "div",
      { className: "per-node", "data-key": name },
      make("span", {}, t(`action.${name}`)),
      nodes.map(buttonOf),
    );
  const onkeydown = (event) => {
    if (event.key !== "Enter" || event.isComposing) return;
    event.preventDefault(); // The key would also press the button that receives the focus.
    write();
  };
  const value = make("input", {
    id: "value",
    pattern: VALUE_PATTERN,
    placeholder: t("value.placeholder"),
    title: t("value.title"),
    autocomplete: "off",
    autocapitalize: "off",
    onkeydown,
  });
  return make(
    "fieldset",
    { disabled: !canAct(view) },
    make("label", { className: "per-node" }, make("span", {}, t("value")), value),
    [...new Set(protocolsOf(view))].map(
      ({ write_hint }) => write_hint !== "" && make("p", { className: "quiet" }, say(write_hint)),
    ),
    make(
      "div",
      { className: "pair" },
      button(t("write"), () => write(), { id: "write", className: "main" }),
      button(t("heal"), () => act("heal"), { className: nodes.some((node) => node.side) ? "" : "dimmed" }),
    ),
    canRead(view) && row("read", readButton),
    Object.keys(NODE_ACTIONS).map((name) => row(name, (node) => nodeButton(name, node))),
    toggle(t("hold-timers"), view.timers_held, toggleTimers, { title: t("hold-timers.title") }),
  );
}

const describeMessage = (message) => `${message.sender} → ${message.receiver} · ${say(message.label)}`;

function messagesPanel(view) {
  const item = (message, run) => {
    const label = [
      describeMessage(message),
      view.frames.length > 1 && make("span", { className: "quiet" }, ` ${say(protocolsOf(view)[run].title)}`),
    ];
    return make(
      "li",
      { "data-key": `${run}:${message.id}` },
      button(label, (event) => openMessageMenu(message, run, event.currentTarget), {
        className: message.kind,
      }),
    );
  };
  const items = view.frames.flatMap((frame, run) => frame.messages.map((message) => item(message, run)));
  return make("ul", {}, items.length > 0 ? items : make("li", { className: "quiet" }, t("no-messages")));
}

function rulesPanel(view, protocol) {
  const toggleRule = (name) =>
    change((latest) => ({ ...linkFields(latest), off: toggled(latest.settings?.off ?? [], name).join(",") }));
  return [
    view.frames.length > 1 && make("h3", {}, say(protocol.title)),
    protocol.rules.map(({ name, description, scenario }) =>
      make(
        "div",
        { className: "rule" },
        toggle(say(description), !view.settings.off.includes(name), () => toggleRule(name)),
        make("a", { href: `#scenario=${scenario}&broken=1` }, t("rule.why")),
      ),
    ),
    make("p", { className: "quiet" }, make("b", {}, t("fault-model")), " ", say(protocol.fault_model)),
  ];
}

// --- Menus ---

const readChoices = (node) =>
  READ_LEVELS.map((level) => [
    [t(`read.${level}`), make("small", { className: "quiet" }, t(`read.${level}.hint`))],
    () => act(`read:${node.id}:${level}`),
  ]);

export function openNodeMenu(node, anchor) {
  const names = Object.keys(NODE_ACTIONS).filter((name) => NODE_ACTIONS[name](node));
  const label = (name) => t(`node.${name === "partition" && node.side ? "rejoin" : name}`, { node: node.id });
  openMenu(anchor, node.name, [
    ...names.map((name) => [label(name), () => actOnNode(name, node.id)]),
    ...(node.is_up && canRead(state.view) ? readChoices(node) : []),
  ]);
}

export function openMessageMenu(message, run, anchor) {
  pause();
  openMenu(
    anchor,
    describeMessage(message),
    MESSAGE_ACTIONS.map((name) => [t(`message.${name}`), () => act(`${name}:${message.id}${run ? ":2" : ""}`)]),
    [make("div", { className: "quorate-player" }, globalThis.QuoratePlayer.drawContent(message.content))],
  );
}

function openMenu(anchor, title, choices, details = []) {
  if (!canAct(state.view) && details.length === 0) return;
  const menu = $("menu");
  menu.hidePopover();
  const buttons = choices.map(([label, choose]) =>
    button(
      label,
      () => {
        menu.hidePopover();
        choose();
      },
      { autofocus: true, disabled: !canAct(state.view) },
    ),
  );
  menu.replaceChildren(make("b", { id: "menu-title" }, title), ...details, ...buttons);
  menu.onkeydown = (event) => {
    const by = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!by) return;
    event.preventDefault();
    buttons.at((buttons.indexOf(event.target) + by) % buttons.length).focus();
  };
  globalThis.QuoratePlayer.showBeside(menu, anchor);
}
