// The tasks view: the dead letters and pending tasks of objects, which operators can retry or cancel.
//
// The lists follow changes slowly, because each request for them is recorded in the audit log.

import { make, memoize } from "./base.js";
import { confirm, runAction, send } from "./dialogs.js";
import { load, outcomeOf } from "./fresh.js";
import { canModify, choice, services } from "./state.js";
import { showJson } from "./values.js";
import { button, facts, searchBox, table } from "./widgets.js";
import { language, number, t, time } from "./words.js";

const LOADING = { list: "tasks", pauseMs: 10_000, isKept: (path) => path[2] === "body" };
const STATES = ["failed", "pending"];
const COLUMNS = {
  failed: ["task", "objects", "failed", "attempts", "member", "error", "actions"],
  pending: ["task", "objects", "due", "attempts", "member", "error", "actions"],
};

export const hasTasks = () => services().includes("objects");

/** Load the tasks in a state and of an object. An empty string selects all. */
const loadTasks = (state, object) => load("/tasks", { state, ...(object && { object }) }, "objects", LOADING);

async function change(action, { id, target, state }) {
  const title = t(`task.${action}.do`);
  if (await confirm(title, t(`task.${action}.text`, { target }), title, t("close")))
    await runAction(() => send(`/tasks/${action}`, { id, state }));
}

function details(task) {
  const fields = {
    id: task.id,
    origin: task.origin,
    name: task.name,
    body: task.body === "null" ? null : showJson(task.body),
  };
  return make(
    "details",
    {},
    make("summary", { className: "mono" }, task.target),
    make(
      "dl",
      {},
      Object.entries(fields).map(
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
      (task.state === "failed" || task.attempts > 0) && button(t("task.retry"), () => change("retry", task)),
      button(t("cancel"), () => change("cancel", task)),
    ),
  ];
}

/** Build only the rows that have changed, because the page is rendered every second and 400 rows take 0.2 s. */
function rows(tasks) {
  const presentation = [language, new Date().toDateString()]; // `time` omits today's date
  const row = (task) => memoize(make("tr", { "data-key": task.id }), [task, presentation], () => cells(task));
  return tasks.map(row);
}

function card(taskState) {
  const source = loadTasks(taskState, choice("search").trim());
  const tasks = source.data?.tasks ?? [];
  return make(
    "section",
    { className: "card", "data-key": taskState, "aria-label": t(`tasks.${taskState}`) },
    make("h2", {}, t(`tasks.${taskState}`)),
    tasks.length > 0 && table(COLUMNS[taskState], rows(tasks)),
    outcomeOf(source, tasks.length === 0 && t(`tasks.${taskState}.none`)),
  );
}

/** Show one object's tasks in the data browser, whose pane is too narrow for the table. */
export function showObjectTasks(object) {
  const source = loadTasks("", object);
  const entry = (task) =>
    make(
      "article",
      { className: "task", "data-key": task.id },
      details(task),
      task.error && make("p", { className: task.state === "failed" ? "bad" : "warn" }, task.error),
      facts([
        [t(task.state === "failed" ? "column.failed" : "column.due"), timeOf(task)],
        [t("column.attempts"), number(task.attempts)],
        task.node !== null && [t("column.member"), String(task.node)],
      ]),
    );
  if (!source.data?.tasks.length && !source.problem) return null;
  return [make("h3", {}, t("view.tasks")), source.data?.tasks.map(entry), outcomeOf(source)];
}

export function showTasks() {
  const obstacle = !hasTasks() ? t("tasks.unserved") : !canModify() && t("tasks.hidden");
  return make(
    "section",
    { className: "tasks", "data-key": "tasks" },
    make(
      "header",
      {},
      make("h1", {}, t("view.tasks")),
      !obstacle && searchBox(t("tasks.filter"), { event: "onchange" }),
    ),
    obstacle ? make("p", { className: "card hint" }, obstacle) : STATES.map(card),
  );
}
