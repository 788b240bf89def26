// What happened, out of what each node saw: every event once, with the best explanation.

import { services, state } from "./state.js";
import { duration, t } from "./words.js";

const SAME_MS = 5_000;
const KNOWS = ["handed", "stops", "lost", "yields", "silent", "again", "first"]; // whose word counts most
const KINDS = { lost: "bad", slow: "warn", led: "", removed: "warn" };

/** The oldest first. */
export function happenings() {
  const all = Object.entries(state.events).flatMap(([by, events]) => events.map((event) => ({ ...event, by: Number(by) })));
  all.sort((one, other) => one.at_ms - other.at_ms);
  const told = [];
  const reigns = new Map();
  const handed = new Map();
  for (const event of all) if (event.what === "handed") handed.set(`${event.service} ${event.generation}`, event.why);
  const formed = all.find((event) => event.what === "led")?.at_ms ?? 0; // before that, nodes come and go to find one another
  const gone = new Set();
  for (const event of all) {
    if (event.at_ms < formed) continue;
    if (event.what === "handed" || (event.service && !services().includes(event.service))) continue;
    if (event.what === "led") {
      const key = `${event.service} ${event.generation ?? 0}`;
      const known = reigns.get(key);
      if (handed.has(key)) Object.assign(event, { why: "handed", reason: handed.get(key) });
      if (!known) {
        reigns.set(key, event);
        told.push(event);
      } else if (KNOWS.indexOf(event.why) < KNOWS.indexOf(known.why)) {
        Object.assign(known, { why: event.why, former: event.former, took_ms: Math.max(known.took_ms ?? 0, event.took_ms ?? 0) });
      }
      continue;
    }
    const isOfAnother = event.what !== "slow" && event.what !== "started";
    if (isOfAnother && told.some((other) => other.what === event.what && other.node === event.node && event.at_ms - other.at_ms < SAME_MS)) continue;
    if (event.what === "found" && !gone.delete(event.node)) continue;
    if (event.what === "lost" || event.what === "stops") gone.add(event.node);
    told.push(event);
  }
  for (const event of told) event.kind = KINDS[event.what] ?? "";
  return told;
}

/** Who led a service when: [{ node, from, until }], with node -1 where nobody did. */
export function reigns(service, all) {
  const led = all.filter((event) => event.what === "led" && event.service === service);
  const found = [];
  for (const [at, event] of led.entries()) {
    const before = found.at(-1);
    if (before) {
      before.until = event.at_ms - (event.took_ms ?? 0);
      if (event.took_ms) found.push({ node: -1, from: before.until, until: event.at_ms });
    }
    found.push({ node: event.node ?? -1, from: event.at_ms, until: at === led.length - 1 ? state.at : event.at_ms });
  }
  return found;
}

export function tellHappening({ what, service, node = -1, former = -1, why, reason, took_ms, by }) {
  if (what === "slow") return t(`event.slow.${why}`, { by, time: duration(took_ms) });
  if (what !== "led") return t(`event.${what}`, { node });
  const because = t(`why.${why}`, { former, reason: reason && t(`reason.${reason}`) });
  const gap = took_ms ? t("event.gap", { time: duration(took_ms) }) : "";
  return `${t("event.led", { node, service })}${because}${gap}`;
}
