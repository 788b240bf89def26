// The tasks view: the dead letters and pending tasks of objects, which operators can retry or cancel.
//
// The lists are not polled, because each request for them is recorded in the audit log.

import { make, memoize } from "./base.js";
import { confirm, runAction } from "./dialogs.js";
import { request } from "./node.js";
import { canModify, scheduleRender, services } from "./state.js";
import { language, number, t, time } from "./words.js";

const PAGE_SIZE = 100;
const MAX_PAGE_SIZE = 1000; // the most that a node returns
const STATES = ["failed", "pending"];
const COLUMNS = {
  failed: ["task", "objects", "failed", "attempts", "member", "error", "actions"],
  pending: ["task", "objects", "due", "attempts", "member", "error", "actions"],
};

let filter = ""; // the object whose tasks are listed, or empty for all
let lists = null; // state -> { tasks, next, problem, isLoading }, or null if they must be fetched
addEventListener("hashchange", () => (lists = null));

export const hasTasks = () => services().includes("objects");

/** Fetch the page of a list that follows the task `after`. Without `after`, fetch as many tasks as are shown again. */
async function load(taskState, list, after = "") {
  const limit = after ? PAGE_SIZE : Math.min(Math.max(list.tasks.length, PAGE_SIZE), MAX_PAGE_SIZE);
  list.isLoading = true;
  scheduleRender();
  try {
    const query = new URLSearchParams({ state: taskState, after, limit: String(limit) });
    if (list.object) query.set("object", list.object);
    const page = await request(`/tasks?${query}`, { right: "change" });
    Object.assign(list, { tasks: after ? [...list.tasks, ...page.tasks] : page.tasks, next: page.next, problem: "" });
  } catch (error) {
    list.problem = error.message;
  }
  list.isLoading = false;
  scheduleRender();
}

function refresh() {
  lists = Object.fromEntries(
    STATES.map((taskState) => [taskState, { tasks: [], object: filter, ...lists?.[taskState] }]),
  );
  for (const taskState of STATES) load(taskState, lists[taskState]);
}

function onFilterChange(event) {
  filter = event.target.value.trim();
  lists = null;
  refresh();
}

async function change(action, task) {
  if (
    !(await confirm(
      t(`task.${action}.do`),
      t(`task.${action}.text`, { target: task.target }),
      t(`task.${action}.do`),
      t("close"),
    ))
  )
    return;
  await runAction(() => request(`/tasks/${action}`, { body: { id: task.id }, right: "change" }));
  refresh();
}

function details(task) {
  const facts = {
    id: task.id,
    origin: task.origin,
    name: task.name,
    body: task.body === null ? null : JSON.stringify(task.body, null, 2),
  };
  return make(
    "details",
    {},
    make("summary", { className: "mono" }, task.target),
    make(
      "dl",
      {},
      Object.entries(facts).map(
        ([name, value]) =>
          value !== null && [make("dt", {}, t(`task.${name}`)), make("dd", {}, make("pre", {}, value))],
      ),
    ),
  );
}

function timeOf(task) {
  const at = time(Date.parse(task.started_at ?? task.due_at ?? task.failed_at));
  return task.started_at ? t("task.running", { time: at }) : at;
}

function cells(task) {
  return [
    make("td", {}, details(task)),
    make("td", { className: "mono" }, task.objects.join(" ")),
    make("td", {}, timeOf(task)),
    make("td", {}, number(task.attempts)),
    make("td", {}, String(task.node ?? "")),
    make("td", { className: task.state === "failed" ? "bad" : "warn" }, task.error),
    make(
      "td",
      { className: "actions" },
      (task.state === "failed" || task.attempts > 0) &&
        make("button", { type: "button", onclick: () => change("retry", task) }, t("task.retry")),
      make("button", { type: "button", onclick: () => change("cancel", task) }, t("cancel")),
    ),
  ];
}

/** Build only the rows that have changed, because the page is rendered every second and 400 rows take 0.2 s. */
function tableBody(tasks) {
  const presentation = [language, new Date().toDateString()]; // `time` omits today's date
  const row = (task) => memoize(make("tr", { "data-key": task.id }), [task, presentation], () => cells(task));
  return make("tbody", {}, tasks.map(row));
}

function card(taskState) {
  const list = lists[taskState];
  const head = make(
    "tr",
    {},
    COLUMNS[taskState].map((name) => make("th", { scope: "col", className: name }, t(`column.${name}`))),
  );
  return make(
    "section",
    {
      className: "card",
      "data-key": taskState,
      "aria-label": t(`tasks.${taskState}`),
      "aria-busy": String(list.isLoading),
    },
    make("h2", {}, t(`tasks.${taskState}`)),
    list.problem && make("p", { className: "bad", role: "alert" }, t("shards.failed", { problem: list.problem })),
    list.tasks.length > 0 &&
      make(
        "div",
        { className: "scrolls", tabIndex: 0 },
        make("table", {}, make("thead", {}, head), tableBody(list.tasks)),
      ),
    list.tasks.length === 0 &&
      !list.next &&
      !list.problem &&
      make("p", { className: "quiet" }, t(list.isLoading ? "waiting" : `tasks.${taskState}.none`)),
    list.next &&
      make(
        "button",
        { type: "button", disabled: list.isLoading, onclick: () => load(taskState, list, list.next) },
        t("more"),
      ),
  );
}

/** Return a list for `showObjectTasks`, and start to fetch it. */
export function loadObjectTasks(object) {
  const list = { tasks: [], object };
  load("", list);
  return list;
}

/** Show one object's tasks in the data browser, whose pane is too narrow for the table. */
export function showObjectTasks(list) {
  const fact = (name, value) => make("div", {}, make("dt", {}, t(`column.${name}`)), make("dd", {}, value));
  const entry = (task) =>
    make(
      "article",
      { className: "task", "data-key": task.id },
      details(task),
      task.error && make("p", { className: task.state === "failed" ? "bad" : "warn" }, task.error),
      make(
        "dl",
        { className: "facts" },
        fact(task.state === "failed" ? "failed" : "due", timeOf(task)),
        fact("attempts", number(task.attempts)),
        task.node !== null && fact("member", String(task.node)),
      ),
    );
  return [
    (list.tasks.length > 0 || list.problem) && make("h3", {}, t("view.tasks")),
    list.problem && make("p", { className: "bad", role: "alert" }, t("shards.failed", { problem: list.problem })),
    list.tasks.map(entry),
    list.next &&
      make("button", { type: "button", disabled: list.isLoading, onclick: () => load("", list, list.next) }, t("more")),
  ];
}

export function showTasks() {
  const obstacle = !hasTasks() ? t("tasks.unserved") : !canModify() && t("tasks.hidden");
  if (!obstacle && !lists) refresh();
  return make(
    "section",
    { className: "tasks", "data-key": "tasks" },
    make(
      "header",
      {},
      make("h1", {}, t("view.tasks")),
      !obstacle &&
        make("input", {
          type: "search",
          defaultValue: filter,
          placeholder: t("tasks.filter"),
          "aria-label": t("tasks.filter"),
          onchange: onFilterChange,
        }),
      !obstacle && make("button", { type: "button", onclick: refresh }, t("refresh")),
    ),
    obstacle ? make("p", { className: "card hint" }, obstacle) : STATES.map(card),
  );
}
