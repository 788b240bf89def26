// Merges the events reported by all nodes, removing duplicates and keeping the most specific reason.

import { services, state } from "./state.js";
import { duration, t } from "./words.js";

const DUPLICATE_WINDOW_MS = 5_000;
const REASON_PRIORITY = ["handed", "stops", "lost", "yields", "silent", "again", "first"]; // most specific first
const SEVERITIES = { lost: "bad", slow: "warn", led: "", removed: "warn" };

/** Return the deduplicated events of all nodes, oldest first. */
export function mergedEvents() {
  const all = Object.entries(state.events).flatMap(([by, events]) => events.map((event) => ({ ...event, by: Number(by) })));
  all.sort((a, other) => a.at_ms - other.at_ms);
  const merged = [];
  const electionsByTerm = new Map();
  const transferReasons = new Map();
  for (const event of all) if (event.what === "handed") transferReasons.set(`${event.service} ${event.generation}`, event.why);
  const firstElectionMs = all.find((event) => event.what === "led")?.at_ms ?? 0; // ignore connection events during cluster startup
  const disconnected = new Set();
  for (const event of all) {
    if (event.at_ms < firstElectionMs) continue;
    if (event.what === "handed" || (event.service && !services().includes(event.service.split("/")[0]))) continue;
    if (event.what === "led") {
      const key = `${event.service} ${event.generation ?? 0}`;
      const existing = electionsByTerm.get(key);
      if (transferReasons.has(key)) Object.assign(event, { why: "handed", reason: transferReasons.get(key) });
      if (!existing) {
        electionsByTerm.set(key, event);
        merged.push(event);
      } else if (REASON_PRIORITY.indexOf(event.why) < REASON_PRIORITY.indexOf(existing.why)) {
        Object.assign(existing, { why: event.why, former: event.former, took_ms: Math.max(existing.took_ms ?? 0, event.took_ms ?? 0) });
      }
      continue;
    }
    const isAboutPeer = event.what !== "slow";
    if (isAboutPeer && merged.some((other) => other.what === event.what && other.node === event.node && event.at_ms - other.at_ms < DUPLICATE_WINDOW_MS)) continue;
    if (event.what === "found" && !disconnected.delete(event.node)) continue;
    if (event.what === "lost" || event.what === "stops") disconnected.add(event.node);
    merged.push(event);
  }
  for (const event of merged) event.kind = SEVERITIES[event.what] ?? "";
  return merged;
}

/** Return a service's leadership periods as [{ node, from, until }]. `node` is -1 for a period without a leader. */
export function leaderPeriods(service, all) {
  // Until the first reshard, shard 0 has the name of its service.
  const elections = all.filter((event) => event.what === "led" && [event.service, `${event.service}/0`].includes(service));
  const periods = [];
  for (const [index, event] of elections.entries()) {
    const previous = periods.at(-1);
    if (previous) {
      previous.until = event.at_ms - (event.took_ms ?? 0);
      if (event.took_ms) periods.push({ node: -1, from: previous.until, until: event.at_ms });
    }
    periods.push({ node: event.node ?? -1, from: event.at_ms, until: index === elections.length - 1 ? state.at : event.at_ms });
  }
  return periods;
}

export function describeEvent({ what, service, node = -1, former = -1, why, reason, took_ms, by }) {
  if (what === "slow") return t(`event.slow.${why}`, { by, time: duration(took_ms) });
  if (what !== "led") return t(`event.${what}`, { node });
  const cause = t(`why.${why}`, { former, reason: reason && t(`reason.${reason}`) });
  const gap = took_ms ? t("event.gap", { time: duration(took_ms) }) : "";
  return `${t("event.led", { node, service })}${cause}${gap}`;
}
