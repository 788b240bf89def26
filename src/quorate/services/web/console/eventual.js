// The eventual view: how far each node has replicated the eventually consistent objects.
//
// It uses only the nodes' status reports, which need no quorum. An isolated node therefore still shows its own row.

import { make } from "./base.js";
import { isSummarized, nodeName, summaryToggle } from "./cluster.js";
import { hasEventualObjects, localReport, state, eventualStatsOf as statsOf } from "./state.js";
import { headline, table } from "./widgets.js";
import { bytes, duration, list, number, t } from "./words.js";

const MAX_LAG_MS = 1_000; // a shorter lag is ordinary replication delay

const isLagging = (stats) => stats.eventual_lag_ms >= MAX_LAG_MS;
const isDivergent = (stats) => stats.eventual_divergent_slots > 0;
const isHandingOff = (stats) => stats.eventual_handoff_slots > 0;

/** The columns, each with its text for a node's statistics, and optionally the condition that highlights it. */
const COLUMNS = [
  ["objects", (stats) => number(stats.eventual_objects)],
  ["size", (stats) => bytes(stats.eventual_bytes)],
  ["lag", (stats) => duration(stats.eventual_lag_ms), isLagging],
  ["divergent", (stats) => number(stats.eventual_divergent_slots), isDivergent],
  ["handoff", (stats) => number(stats.eventual_handoff_slots), isHandingOff],
  ["repaired", (stats) => number(stats.eventual_repaired_objects)],
  ["read-repairs", (stats) => number(stats.eventual_read_repairs)],
];

function summary(nodes) {
  const unreachable = nodes.filter((node) => !state.reports[node]).map(String);
  const reported = Object.values(state.reports).map(statsOf).filter(Boolean);
  const problems = [
    unreachable.length > 0 && t("eventual.unreachable", { count: unreachable.length, nodes: list(unreachable) }),
    reported.some((stats) => isLagging(stats) || isDivergent(stats)) && t("eventual.divergent"),
    reported.some(isHandingOff) && t("eventual.handoff"),
  ].filter(Boolean);
  return headline(problems.length ? "warn" : "good", problems[0] ?? t("eventual.well"), [
    ...problems.slice(1),
    t("eventual.purpose"),
  ]);
}

/** Return whether a node gets its own row. A summary omits the data nodes that are in step. */
function isListed(node) {
  const stats = statsOf(state.reports[node]);
  const isDataNode = localReport().members.some((member) => member.node === node && member.data_node);
  return !isSummarized() || !isDataNode || !stats || isLagging(stats) || isDivergent(stats) || isHandingOff(stats);
}

function nodeRow(node) {
  const stats = statsOf(state.reports[node]);
  const cell = ([, format, isHighlighted]) =>
    make("td", { className: stats && isHighlighted?.(stats) ? "figure warn" : "figure" }, stats ? format(stats) : "–");
  return make(
    "tr",
    { "data-key": node },
    make(
      "th",
      { scope: "row" },
      nodeName(node),
      !state.reports[node] && [" ", make("span", { className: "bad" }, t("silent"))],
    ),
    COLUMNS.map(cell),
  );
}

export function showEventual() {
  if (!hasEventualObjects()) return make("p", { className: "quiet waiting" }, t("eventual.none"));
  const nodes = [
    ...new Set([...localReport().members.map((member) => member.node), ...Object.keys(state.reports).map(Number)]),
  ].sort((a, b) => a - b);
  const headers = COLUMNS.map(([name]) => make("th", { scope: "col", className: "figure" }, t(`column.${name}`)));
  return [
    summary(nodes),
    make(
      "section",
      { className: "card wide placement", "data-key": "eventual" },
      make("h2", { id: "eventual-title" }, t("eventual.title")),
      table(["member", ...headers], nodes.filter(isListed).map(nodeRow), {
        role: "region",
        "aria-labelledby": "eventual-title",
      }),
      summaryToggle(),
      make("p", { className: "quiet" }, t("eventual.notes")),
    ),
  ];
}
