// What the page knows of the cluster: it comes with the node's stream of changes.

const WINDOW_MS = 10 * 60_000; // of plots
const SAMPLES_MS = 5_000;

export const state = {
  hello: null, // who looks, and at which node
  reports: {}, // by node: what it says of itself, see GET /status
  events: {}, // by node: what it saw happen
  points: [], // of the plots: { at, services: {name: requests a second}, nodes: {node: the same}, sync, write }
  at: 0, // when `reports` came, by the node's clock
  isGone: false, // the node does not answer
  isUnknown: false, // it does not know who asks
  view: "cluster",
  rest: "", // of the address, behind the view
};

let render = () => {};
let isDue = false;

export function renderWith(draw) {
  render = draw;
}

/** Something has changed: draw the page anew, soon. */
export function changed() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    render();
  });
}

const perSecond = (now, before, ms) => (ms > 0 ? Math.max(now - before, 0) / (ms / 1000) : 0);
const requestsOf = (report) => Object.fromEntries(report.groups.map((group) => [group.service, group.frontend.requests ?? 0]));

export function hear(event, data) {
  if (event === "hello") state.hello = data;
  else if (event === "events") state.events = data;
  else if (event === "history") state.points = pointsOf(data);
  else if (event === "now") take(data.reports);
  changed();
}

function take(reports) {
  const point = { at: 0, services: {}, nodes: {}, sync: null, write: null, slow: null };
  let syncs = 0;
  let syncTime = 0;
  const writes = [];
  for (const [node, report] of Object.entries(reports)) {
    const before = state.reports[node];
    point.at = Math.max(point.at, report.at_ms);
    if (!before || before.pid !== report.pid || before.at_ms >= report.at_ms) continue;
    const past = requestsOf(before);
    for (const [service, count] of Object.entries(requestsOf(report))) {
      const rate = perSecond(count, past[service] ?? count, report.at_ms - before.at_ms);
      point.services[service] = (point.services[service] ?? 0) + rate;
      point.nodes[node] = (point.nodes[node] ?? 0) + rate;
    }
    syncs += report.syncs - before.syncs;
    syncTime += report.sync_s - before.sync_s;
    report.cpu = perSecond(report.cpu_s, before.cpu_s, report.at_ms - before.at_ms);
    if (report.writes_ms) writes.push(report.writes_ms);
  }
  if (syncs > 0) point.sync = (syncTime / syncs) * 1000;
  if (writes.length) [point.write, point.slow] = [0, 1].map((at) => Math.max(...writes.map((each) => each[at])));
  state.reports = reports;
  state.at = point.at;
  if (Object.keys(point.services).length) state.points.push(point);
  state.points = state.points.filter((each) => each.at > state.at - WINDOW_MS);
}

/** What nodes have noted every five seconds while nobody looked. */
function pointsOf(samples) {
  const points = new Map();
  for (const [node, all] of Object.entries(samples)) {
    for (let at = 1; at < all.length; at += 1) {
      const [before, now] = [all[at - 1], all[at]];
      const slot = Math.round(now.at_ms / SAMPLES_MS);
      if (!points.has(slot)) points.set(slot, { at: slot * SAMPLES_MS, services: {}, nodes: {}, sync: null, write: null, slow: null });
      const point = points.get(slot);
      for (const [service, count] of Object.entries(now.requests)) {
        const rate = perSecond(count, before.requests[service] ?? count, now.at_ms - before.at_ms);
        point.services[service] = (point.services[service] ?? 0) + rate;
        point.nodes[node] = (point.nodes[node] ?? 0) + rate;
      }
      if (now.syncs > before.syncs) point.sync = Math.max(point.sync ?? 0, ((now.sync_s - before.sync_s) / (now.syncs - before.syncs)) * 1000);
    }
  }
  return [...points.values()].sort((one, other) => one.at - other.at);
}

/** What the node says that the page comes from. */
export const own = () => state.reports[state.hello?.node];

export const mayChange = () => Boolean(state.hello?.may_change);

/** Services with clients, in the order of the settings. */
export const services = () => (own()?.groups ?? []).filter((group) => group.service !== "cluster").map((group) => group.service);
