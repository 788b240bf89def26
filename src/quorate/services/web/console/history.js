// Merges the events reported by all nodes, removing duplicates and keeping the most specific reason.

import { services, state } from "./state.js";
import { duration, t } from "./words.js";

const DUPLICATE_WINDOW_MS = 5_000;
const OUTAGE_WINDOW_MS = 60_000; // a stalled node, or one that waits for a timeout, notices a lost peer much later
const REASON_PRIORITY = [
  "transferred",
  "leader_stopped",
  "leader_disconnected",
  "stepped_down",
  "leader_timed_out",
  "reelected",
  "first_leader",
]; // most specific first
const SEVERITIES = { peer_disconnected: "bad", stall: "warn", member_removed: "warn" };

const electionKey = (event) => `${event.service} ${event.term ?? 0}`;

/** Return the deduplicated events of all nodes, oldest first. */
export function mergedEvents() {
  const all = Object.entries(state.events).flatMap(([by, events]) =>
    events.map((event) => ({ ...event, by: Number(by) })),
  );
  all.sort((a, other) => a.at_ms - other.at_ms);
  const merged = [];
  const electionsByTerm = new Map();
  const transfers = new Map();
  for (const event of all) if (event.kind === "leadership_transferred") transfers.set(electionKey(event), event);
  // Ignore connection events during cluster startup.
  const firstElectionMs = all.find((event) => event.kind === "leader_elected")?.at_ms ?? 0;
  const outages = new Map(); // absent node -> the events that reported its absence
  for (const event of all) {
    if (event.at_ms < firstElectionMs) continue;
    if (event.kind === "leadership_transferred" || (event.service && !services().includes(event.service.split("/")[0])))
      continue;
    if (event.kind === "leader_elected") {
      const key = electionKey(event);
      const existing = electionsByTerm.get(key);
      const transfer = transfers.get(key);
      // The node that saw the election first may have just started, and then it knows of no previous leader.
      if (transfer)
        Object.assign(event, { reason: "transferred", transferReason: transfer.reason, previous_leader: transfer.by });
      if (!existing) {
        electionsByTerm.set(key, event);
        merged.push(event);
        continue;
      }
      if (REASON_PRIORITY.indexOf(event.reason) < REASON_PRIORITY.indexOf(existing.reason))
        Object.assign(existing, { reason: event.reason, previous_leader: event.previous_leader });
      // A node that was stalled misses the start of an outage. One that hears of the election late was cut off, and
      // its time without a leader says nothing about the others.
      const delayMs = event.at_ms - existing.at_ms;
      if (delayMs < DUPLICATE_WINDOW_MS)
        existing.duration_ms = Math.max(existing.duration_ms ?? 0, (event.duration_ms ?? 0) - delayMs);
      continue;
    }
    const repeats = (other, windowMs) =>
      other.kind === event.kind && other.node === event.node && event.at_ms - other.at_ms < windowMs;
    if (event.kind === "peer_connected") {
      if (!outages.delete(event.node)) continue;
    } else if (event.kind === "peer_disconnected" || event.kind === "peer_stopping") {
      const reported = outages.get(event.node) ?? [];
      if (reported.some((other) => repeats(other, OUTAGE_WINDOW_MS))) continue;
      outages.set(event.node, [...reported, event]);
    } else if (event.kind !== "stall" && merged.some((other) => repeats(other, DUPLICATE_WINDOW_MS))) continue;
    merged.push(event);
  }
  for (const event of merged) event.severity = SEVERITIES[event.kind] ?? "";
  return merged;
}

/**
 * Return a service's leadership periods as [{ node, from, until }]. `node` is null for a period without a leader.
 * The last period is such a one if the service `isLeaderless` now.
 */
export function leaderPeriods(service, all, isLeaderless) {
  // Until the first reshard, shard 0 has the name of its service.
  const elections = all.filter(
    (event) => event.kind === "leader_elected" && [event.service, `${event.service}/0`].includes(service),
  );
  const periods = [];
  for (const [index, event] of elections.entries()) {
    const previous = periods.at(-1);
    if (previous) {
      previous.until = event.at_ms - (event.duration_ms ?? 0);
      if (event.duration_ms) periods.push({ node: null, from: previous.until, until: event.at_ms });
    }
    periods.push({
      node: event.node,
      from: event.at_ms,
      until: index === elections.length - 1 ? state.at : event.at_ms,
    });
  }
  if (isLeaderless) {
    const last = periods.at(-1);
    const noticed = Object.values(state.reports).flatMap((report) => report.leaderless_since_ms?.[service] ?? []);
    // If no reachable node has a replica, the latest loss of a node is the only evidence.
    const lostAt = all.findLast(({ kind }) => ["peer_disconnected", "peer_stopping"].includes(kind))?.at_ms;
    const from = Math.max(last?.from ?? 0, noticed.length ? Math.min(...noticed) : (lostAt ?? state.at));
    if (last) last.until = from;
    periods.push({ node: null, from, until: state.at });
  }
  return periods;
}

export function describeEvent({ kind, service, node, previous_leader, reason, transferReason, duration_ms, by }) {
  if (kind === "stall") return t(`event.stall.${reason}`, { by, time: duration(duration_ms) });
  if (kind !== "leader_elected") return t(`event.${kind}`, { node });
  const cause = t(`election.${reason}`, { previous_leader, reason: transferReason && t(`reason.${transferReason}`) });
  const gap = duration_ms ? t("event.gap", { time: duration(duration_ms) }) : "";
  return `${t("event.leader_elected", { node, service })}${cause}${gap}`;
}
