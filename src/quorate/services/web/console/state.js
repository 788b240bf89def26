// Client-side cluster state, updated from the node's event stream.

const WINDOW_MS = 10 * 60_000; // how long plot points are retained
const SAMPLES_MS = 5_000;
const REFRESH_PAUSE_FACTOR = 4; // a refresh waits this many times as long as the last render took

/** @typedef {Admin.ConsoleStatus & { cpu?: number }} Report A status, with the CPU usage since the previous one. */

export const state = {
  hello: null, // the logged-in user and the node that serves this page
  /** @type {Record<string, Report>} */
  reports: {}, // node -> its status report; see GET /status
  events: {}, // node -> the events it observed
  points: [], // plot points: { at, services: {name: requests/s}, nodes: {node: requests/s}, sync, write }
  at: 0, // timestamp of `reports`, by the node's clock
  receivedAt: 0, // when `reports` arrived, by the browser's clock
  isDisconnected: false, // the node is unreachable
  needsLogin: false, // the node responded with 401
  view: "cluster",
  subpath: "", // the part of the URL fragment after the view name
  choices: new URLSearchParams(), // the query at the end of the URL fragment
  addresses: {}, // view -> the URL fragment with which the user left it
};

let render = () => {};
let isRenderScheduled = false;
let nextRefreshAt = 0;
let refreshTimer = null;

export function setRenderer(draw) {
  render = draw;
}

/** Render the page on the next animation frame. Call this after changing any state. */
export function scheduleRender() {
  if (isRenderScheduled) return;
  isRenderScheduled = true;
  requestAnimationFrame(() => {
    isRenderScheduled = false;
    clearTimeout(refreshTimer);
    const start = performance.now();
    render();
    const end = performance.now();
    nextRefreshAt = end + REFRESH_PAUSE_FACTOR * (end - start);
  });
}

/** Return a choice that the address holds, or an empty string. */
export const choice = (name) => state.choices.get(name) ?? "";

/** Change choices in the address. A new `subpath` also adds an entry to the browser's history. */
export function navigate(changes, subpath = state.subpath) {
  const method = subpath === state.subpath ? "replaceState" : "pushState";
  const choices = Object.entries({ ...Object.fromEntries(state.choices), ...changes }).filter(([, value]) => value);
  Object.assign(state, { subpath, choices: new URLSearchParams(choices) });
  state.addresses[state.view] =
    `#/${state.view}${subpath && `/${subpath}`}${choices.length ? `?${state.choices}` : ""}`;
  history[method](null, "", state.addresses[state.view]);
  scheduleRender();
}

/** Render a change that the user did not cause. Large views are refreshed less often, which leaves time for input. */
function scheduleRefresh() {
  clearTimeout(refreshTimer);
  refreshTimer = setTimeout(scheduleRender, nextRefreshAt - performance.now());
}

const perSecond = (now, before, ms) => (ms > 0 ? Math.max(now - before, 0) / (ms / 1000) : 0);
/** @param {Admin.ConsoleStatus} report */
const requestsOf = (report) =>
  Object.fromEntries(serversOf(report).map((server) => [server.service, server.frontend.requests ?? 0]));

/**
 * Return a report's router of a service if that service is sharded, otherwise undefined.
 * @param {Admin.ConsoleStatus} report
 */
export const shardedRouter = (report, service) =>
  report?.routers?.find((router) => router.service === service && router.map_version);

/**
 * Return the part of a report that serves each service's clients: its group, or its router if it is sharded.
 * @param {Admin.ConsoleStatus} report
 */
export const serversOf = (report) => [
  ...report.groups.filter((group) => !shardedRouter(report, group.service)),
  ...(report.routers ?? []).filter((router) => router.map_version),
];

export function onStreamEvent(event, data) {
  if (event === "hello") state.hello = data;
  else if (event === "events") state.events = data;
  else if (event === "history") state.points = pointsOf(data);
  else if (event === "now") applyReports(data.reports);
  scheduleRefresh();
}

/** @param {Record<string, Report>} reports */
function applyReports(reports) {
  const point = { at: 0, services: {}, nodes: {}, sync: null, write: null, slow: null };
  let syncs = 0;
  let syncTime = 0;
  const writes = [];
  for (const [node, report] of Object.entries(reports)) {
    const before = state.reports[node];
    point.at = Math.max(point.at, report.at_ms);
    if (!before || before.pid !== report.pid || before.at_ms >= report.at_ms) continue;
    const previousCounts = requestsOf(before);
    for (const [service, count] of Object.entries(requestsOf(report))) {
      const rate = perSecond(count, previousCounts[service] ?? count, report.at_ms - before.at_ms);
      point.services[service] = (point.services[service] ?? 0) + rate;
      point.nodes[node] = (point.nodes[node] ?? 0) + rate;
    }
    syncs += report.syncs - before.syncs;
    syncTime += report.sync_s - before.sync_s;
    report.cpu = perSecond(report.cpu_s, before.cpu_s, report.at_ms - before.at_ms);
    if (report.writes_ms) writes.push(report.writes_ms);
  }
  if (syncs > 0) point.sync = (syncTime / syncs) * 1000;
  if (writes.length) [point.write, point.slow] = [0, 1].map((at) => Math.max(...writes.map((sample) => sample[at])));
  state.reports = reports;
  state.at = point.at;
  state.receivedAt = Date.now();
  if (Object.keys(point.services).length) state.points.push(point);
  state.points = state.points.filter((sample) => sample.at > state.at - WINDOW_MS);
}

/** Convert the samples that nodes record every five seconds into plot points. */
function pointsOf(samples) {
  const points = new Map();
  for (const [node, nodeSamples] of Object.entries(samples)) {
    for (let at = 1; at < nodeSamples.length; at += 1) {
      const [before, now] = [nodeSamples[at - 1], nodeSamples[at]];
      const slot = Math.round(now.at_ms / SAMPLES_MS);
      if (!points.has(slot))
        points.set(slot, { at: slot * SAMPLES_MS, services: {}, nodes: {}, sync: null, write: null, slow: null });
      const point = points.get(slot);
      for (const [service, count] of Object.entries(now.requests)) {
        const rate = perSecond(count, before.requests[service] ?? count, now.at_ms - before.at_ms);
        point.services[service] = (point.services[service] ?? 0) + rate;
        point.nodes[node] = (point.nodes[node] ?? 0) + rate;
      }
      if (now.syncs > before.syncs)
        point.sync = Math.max(point.sync ?? 0, ((now.sync_s - before.sync_s) / (now.syncs - before.syncs)) * 1000);
    }
  }
  // Nodes take their samples at different moments, so the newest point may still lack the requests of some nodes.
  return [...points.values()].sort((a, b) => a.at - b.at).slice(0, -1);
}

/** Return the status report of the node that serves this page. */
export const localReport = () => state.reports[state.hello?.node];

/**
 * Return a report's statistics of eventually consistent objects, or undefined if the node has no such classes or data.
 * @param {Admin.ConsoleStatus} report
 */
export const eventualStatsOf = (report) =>
  report?.routers?.map((router) => router.frontend).find((stats) => "eventual_objects" in stats);

export const hasEventualObjects = () => Object.values(state.reports).some(eventualStatsOf);

export const canModify = () => Boolean(state.hello?.may_change);

/** Return the names of the client-facing services, in configuration order. */
export const services = () =>
  (localReport() ? serversOf(localReport()) : [])
    .map((server) => server.service)
    .filter((service) => service !== "cluster");
