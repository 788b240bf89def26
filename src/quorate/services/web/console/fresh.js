// Loads the data of the views, and loads it again when it may have changed.
//
// A view calls `load` in every render. Data that a render does not ask for is forgotten, so a view never starts with
// the data of an earlier visit.

import { make } from "./base.js";
import { request } from "./node.js";
import {
  canModify,
  hasEventualObjects,
  localReport,
  scheduleRender,
  serversOf,
  shardedRouter,
  state,
} from "./state.js";
import { button } from "./widgets.js";
import { duration, t, time } from "./words.js";

const STALE_AFTER_MS = 5_000;

let previous = new Map();
let current = new Map(); // request -> its source, for the render in progress
let refreshCount = 0;

/** Load all displayed data again. */
export function refresh() {
  refreshCount += 1;
  scheduleRender();
}

/** Return the ID of a service's group, which changes if the service is disabled and enabled again. */
export const groupOf = (service) => serversOf(localReport()).find((server) => server.service === service)?.group;

/** Return a number that changes with a service's data. This node does not see every write of a sharded service. */
const versionOf = (service) =>
  shardedRouter(localReport(), service) || (service === "objects" && hasEventualObjects())
    ? state.at
    : localReport().groups.find((group) => group.service === service)?.applied_index;

/**
 * Return the source of a GET request's data: { data, problem, isLoading }. `data` is undefined until it has arrived.
 *
 * The request is repeated after each write to `service`, or with each status report if the data `isTimed`, but not
 * within `pauseMs`. If the response has a `next` page, `list` names its array. `isKept` is passed to `parseJson`.
 */
export function load(
  path,
  parameters,
  service,
  { list = "entries", isTimed = false, pauseMs = 0, isKept = null } = {},
) {
  const key = JSON.stringify([path, parameters, groupOf(service)]);
  const source = current.get(key) ?? previous.get(key) ?? { path, parameters, list, isKept, pageCount: 1 };
  current.set(key, source);
  // A failed request is repeated only after the next report, because every render would otherwise send another.
  const version = isTimed || source.problem ? state.at : versionOf(service);
  const isDue = version !== source.version && performance.now() >= source.finishedAt + Math.max(pauseMs, source.tookMs);
  if (source.isLoading) return source;
  if (isDue || source.refreshCount !== refreshCount) fetchPages(source, version);
  else if (version === source.version && !source.problem) source.at = Math.max(source.at, state.receivedAt);
  return source;
}

/** Load a view of `GET /-/data`. */
export const loadView = (service, view, parameters = {}, options = {}) =>
  load("/-/data", { service, view, ...parameters }, service, options);

async function fetchPages(source, version) {
  const { path, parameters, list, isKept, pageCount } = source;
  const [at, startedAt] = [Date.now(), performance.now()];
  const get = (more) =>
    request(`${path}?${new URLSearchParams({ ...parameters, ...more })}`.replace(/\?$/, ""), {
      right: canModify() ? "change" : "look",
      isKept,
    });
  Object.assign(source, { isLoading: true, version, refreshCount });
  try {
    let data = await get({});
    for (let count = 1; count < pageCount && data.next; count += 1) {
      const page = await get({ after: data.next });
      data = { ...page, [list]: [...data[list], ...page[list]] };
    }
    Object.assign(source, { data, at, loadedCount: pageCount, problem: "" });
  } catch (error) {
    Object.assign(source, { problem: error.message, version: state.at });
  }
  // Pausing for as long as the request took keeps an expensive view from occupying the node.
  Object.assign(source, { isLoading: false, finishedAt: performance.now(), tookMs: performance.now() - startedAt });
  scheduleRender();
}

/** Return what follows a source's data: that it is loading, has failed, continues, or else `emptyText` if given. */
export function outcomeOf(source, emptyText = null) {
  const { data, problem } = source;
  const more = () => {
    Object.assign(source, { pageCount: source.loadedCount + 1, refreshCount: -1 });
    scheduleRender();
  };
  const hint = data === undefined ? t("waiting") : !data?.next && emptyText;
  return [
    problem
      ? make("p", { className: "bad", role: "alert" }, t("load.failed", { problem }))
      : hint && make("p", { className: "quiet hint" }, hint),
    data?.next ? button(t("more"), more) : null,
  ].filter(Boolean);
}

/** Return `outcomeOf` for the least successful of several sources. */
export const outcomeOfAll = (sources, emptyText) =>
  outcomeOf(sources.find(({ problem }) => problem) ?? sources.find(({ data }) => !data) ?? { data: null }, emptyText);

/** Render a view below the line that tells the age of its oldest data. */
export function showWithAge(show) {
  [previous, current] = [current, new Map()];
  const content = show();
  const at = Math.min(state.receivedAt, ...[...current.values()].map((source) => source.at ?? Infinity));
  const isStale = Date.now() - at > STALE_AFTER_MS;
  const values = { node: state.hello.node, time: time(at), age: duration(Date.now() - at) };
  const age = make(
    "p",
    { id: "age", className: isStale ? "warn" : "quiet" },
    make("span", { role: "timer", "aria-label": t("age.label") }, t(isStale ? "age.stale" : "age", values)),
    button(t("refresh"), refresh, { className: "plain" }),
  );
  return [age, content];
}
