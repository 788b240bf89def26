// The shards view: which shard owns each slot, which nodes hold each shard, and the progress of a reshard.
//
// The event stream does not carry the placement, so the view polls `GET /shards` once per report while it is open.

import { make } from "./base.js";
import { isSummarized, nodeName, summaryToggle, transferChoice, unreachableProblems } from "./cluster.js";
import { choose } from "./dialogs.js";
import { load, outcomeOf } from "./fresh.js";
import { canModify, localReport, shardedRouter, state } from "./state.js";
import { button, headline } from "./widgets.js";
import { bytes, list, number, t } from "./words.js";

const SERVICE = "objects";
const SLOT_COUNT = 16_384;
const MAX_SAMPLE_MS = 10_000; // an older listing is from an earlier visit, and says nothing about the current load
const MIN_LABELED_SLOTS = 400; // a narrower range has no room for its shard's number
const HUE_STEP = 137.5; // the golden angle, which gives consecutive shards very different colors
const SYMBOLS = { leader: "★", replica: "●", incoming: "+", outgoing: "−" };

/** @typedef {Admin.ShardStatus & { rate?: number }} Shard A shard, with its calls per second. */
/** @typedef {Omit<Admin.ShardList, "shards"> & { shards: Shard[] }} Listing */
/** @typedef {Admin.ShardNodeStatus & { startsZone: boolean }} Member A node, as a column of the placement table. */

let previous = { data: null, at: 0 }; // the latest listing whose call rates are known

/**
 * Set `rate` for each shard with the same leader in both listings. Each node counts only the calls that it executed.
 * @param {Listing} listing
 * @param {Listing} earlier
 */
function addCallRates(listing, earlier, elapsedMs) {
  if (!earlier || elapsedMs > MAX_SAMPLE_MS) return;
  for (const shard of listing.shards) {
    const before = earlier.shards.find((other) => other.shard === shard.shard && other.leader === shard.leader);
    if (before && shard.leader !== null)
      shard.rate = Math.round((Math.max(shard.stats.calls - before.stats.calls, 0) * 1000) / elapsedMs);
  }
}

const colorOf = (shard) => `--hue: ${(250 + shard.shard * HUE_STEP) % 360}`;
const isSelected = (shard) => state.subpath === String(shard.shard);
const screenReaderText = (text) => make("span", { className: "unseen" }, text);
const sum = (values) => values.reduce((total, value) => total + value, 0);

// --- summary and reshard ---------------------------------------------------------------------------

/** @param {Listing} listing */
function findProblems({ shards, nodes }) {
  const problems = [];
  const leaderless = shards.filter((shard) => shard.leader === null).map((shard) => String(shard.shard));
  if (leaderless.length)
    problems.push(["bad", t("shards.leaderless", { count: leaderless.length, shards: list(leaderless) })]);
  const unreachable = new Set(nodes.filter((member) => !member.is_reachable).map((member) => member.node));
  problems.push(...unreachableProblems("warn", [...unreachable]));
  const degraded = shards.filter((shard) => shard.replicas.some((node) => unreachable.has(node)));
  if (degraded.length) problems.push(["warn", t("shards.degraded", { count: degraded.length })]);
  return problems;
}

/** @param {Listing} listing */
function summary(listing) {
  const problems = findProblems(listing);
  const movingCount = listing.shards.filter((shard) => shard.adding.length || shard.removing.length).length;
  const notes = [
    ...problems.slice(1).map(([, text]) => text),
    t("figure.shards", { count: listing.shards.length }),
    t("shards.replicas", { count: listing.replica_count }),
    movingCount > 0 && t("shards.moving", { count: movingCount }),
    listing.leader_zone && t("shards.leader-zone", { zone: listing.leader_zone }),
  ];
  return headline(problems[0]?.[0] ?? "good", problems[0]?.[1] ?? t("shards.well"), notes);
}

/**
 * Say why the slots of a shard are waiting to move, if its leader reports a reason.
 * @param {Shard} shard
 */
function obstacleOf({ shard, stats, move_obstacle: obstacle }) {
  return (
    obstacle &&
    make(
      "p",
      { className: "warn" },
      t("reshard.waiting", { shard, reason: t(`obstacle.${obstacle}`, { shard: stats.move_obstacle_shard }) }),
    )
  );
}

/** @param {Listing} listing */
function reshardProgress({ reshard, shards }) {
  const { shard_count: count, moved_slots: moved, total_slots: total } = reshard;
  return make(
    "section",
    { className: "card wide reshard", "data-key": "reshard" },
    make("h2", { id: "reshard-title" }, t("reshard", { count })),
    make("progress", { max: total, value: moved, "aria-labelledby": "reshard-title" }),
    make("p", { className: "quiet" }, t("reshard.progress", { moved, total })),
    shards.map(obstacleOf),
  );
}

// --- slots -----------------------------------------------------------------------------------------

/** @param {Shard} shard */
function transferButton({ shard, replicas }) {
  const name = `${SERVICE}/${shard}`;
  const choices = replicas.map((node) => transferChoice(name, node, t("node", { node }))).filter(Boolean);
  const title = t("lead", { service: name });
  return button(title, () => choose(title, choices), { disabled: !choices.length });
}

/** @param {Listing} listing */
function slotBar({ shards }) {
  const selected = shards.find(isSelected);
  const segment = (shard, [first, last]) => {
    const count = last - first + 1;
    const style = `${colorOf(shard)}; left: ${(first / SLOT_COUNT) * 100}%; width: ${(count / SLOT_COUNT) * 100}%`;
    const title = t("slots.owned", { shard: shard.shard, ranges: `${first}–${last}` });
    const isDimmed = Boolean(selected) && shard !== selected;
    return make(
      "i",
      { className: isDimmed ? "dimmed" : "", style, title },
      !isDimmed && count >= MIN_LABELED_SLOTS && String(shard.shard),
    );
  };
  const ranges = selected?.slots.map(([first, last]) => `${first}–${last}`).join(", ") || t("nothing");
  return make(
    "section",
    { className: "card wide", "data-key": "slots" },
    make("h2", {}, t("column.slots")),
    make(
      "div",
      { className: "slots", role: "img", "aria-label": t("slots.label", { count: SLOT_COUNT }) },
      shards.map((shard) => shard.slots.map((range) => segment(shard, range))),
    ),
    make(
      "div",
      { className: "slot-scale quiet" },
      make("span", { "aria-hidden": "true" }, "0"),
      make(
        "span",
        { role: "status" },
        selected ? t("slots.owned", { shard: selected.shard, ranges }) : t("slots.choose"),
      ),
      make("span", { "aria-hidden": "true" }, String(SLOT_COUNT - 1)),
    ),
    selected && canModify() && transferButton(selected),
  );
}

// --- shards and nodes ------------------------------------------------------------------------------

/**
 * The numeric columns, each with its value for a shard and its format. A shard without a leader has no statistics.
 * @type {[string, (shard: Shard) => number, (value: number) => string][]}
 */
const FIGURES = [
  ["slots", (shard) => shard.slot_count, number],
  ["objects", (shard) => shard.stats.objects, number],
  ["size", (shard) => shard.stats.size_bytes, bytes],
  ["calls", (shard) => shard.rate, number],
  ["prepared", (shard) => shard.stats.prepared, number],
];

/** Return one cell for each figure, summed over `shards`. A sum that would be incomplete is not shown. */
const figureCells = (shards) =>
  FIGURES.map(([, read, format]) =>
    make(
      "td",
      { className: "figure" },
      shards.some((shard) => read(shard) === undefined) ? "–" : format(sum(shards.map(read))),
    ),
  );

const symbol = (role) => make("i", { className: `role ${role}`, "aria-hidden": "true" }, SYMBOLS[role]);

/** @param {Shard} shard */
function rolesOf(shard, node) {
  const roles = [
    shard.leader === node && "leader",
    shard.adding.includes(node) && "incoming",
    shard.removing.includes(node) && "outgoing",
  ].filter(Boolean);
  return !roles.length && shard.replicas.includes(node) ? ["replica"] : roles;
}

/** @param {Member} member */
const columnClass = (member) => `holder ${member.startsZone ? "first" : ""} ${member.is_reachable ? "" : "down"}`;

/**
 * @param {Shard} shard
 * @param {Member} member
 */
function replicaCell(shard, member) {
  const roles = rolesOf(shard, member.node);
  const text = [
    ...roles.map((role) => t(`role.${role}`)),
    ...(roles.length && !member.is_reachable ? [t("silent")] : []),
  ].join(", ");
  return make("td", { className: columnClass(member), title: text }, roles.map(symbol), text && screenReaderText(text));
}

/**
 * Return one cell that names a shard's nodes. It replaces a column for each node in a large cluster.
 * @param {Shard} shard
 * @param {Member[]} members
 */
function holdersCell(shard, members) {
  const holder = (member) => {
    const roles = rolesOf(shard, member.node);
    return (
      roles.length > 0 &&
      make(
        "span",
        {},
        roles.map(symbol),
        t("node", { node: member.node }),
        screenReaderText(roles.map((role) => t(`role.${role}`)).join(", ")),
        !member.is_reachable && [" ", make("small", { className: "bad" }, t("silent"))],
      )
    );
  };
  return make("td", { className: "holders" }, members.map(holder));
}

/**
 * @param {Shard} shard
 * @param {Member[]} members
 */
function shardRow(shard, members) {
  const link = {
    href: `#/shards${isSelected(shard) ? "" : `/${shard.shard}`}${state.choices.size ? `?${state.choices}` : ""}`,
    "aria-current": isSelected(shard) ? "true" : null,
  };
  return make(
    "tr",
    { className: isSelected(shard) ? "selected" : "", "data-key": shard.shard },
    make(
      "th",
      { scope: "row" },
      make("a", link, make("i", { className: "swatch", style: colorOf(shard) }), t("shard", { shard: shard.shard })),
      shard.leader === null && [" ", make("span", { className: "bad" }, t("shards.no-leader"))],
    ),
    isSummarized() ? holdersCell(shard, members) : members.map((member) => replicaCell(shard, member)),
    figureCells([shard]),
  );
}

/** @param {Member} member */
function nodeHeader(member) {
  const notes = [
    !member.is_reachable && make("small", { className: "bad" }, t("silent")),
    member.is_draining && make("small", {}, t(member.replica_count ? "shards.draining" : "shards.drained")),
  ];
  return make("th", { scope: "col", className: columnClass(member), title: member.host }, nodeName(member.node), notes);
}

/**
 * @param {Shard[]} shards
 * @param {Member[]} members
 */
function totalRow(shards, members) {
  const nodeTotal = (member) => {
    const counts = {
      leaders: shards.filter((shard) => shard.leader === member.node).length,
      replicas: member.replica_count,
    };
    return make(
      "td",
      { className: columnClass(member), title: t("shards.held", counts) },
      make("span", { "aria-hidden": "true" }, `${counts.leaders} / ${counts.replicas}`),
      screenReaderText(t("shards.held", counts)),
    );
  };
  return make(
    "tr",
    {},
    make("th", { scope: "row" }, t("shards.total")),
    isSummarized() ? make("td", {}) : members.map(nodeTotal),
    figureCells(shards),
  );
}

/** @param {Listing} listing */
function placement({ shards, nodes }) {
  /** @type {[string, Admin.ShardNodeStatus[]][]} */
  const zones = [...new Set(nodes.map((member) => member.zone))]
    .sort()
    .map((zone) => [zone, nodes.filter((member) => member.zone === zone)]);
  const members = zones.flatMap(([, inZone]) =>
    inZone.map((member, index) => ({ ...member, startsZone: index === 0 })),
  );
  const zoneHeader = ([zone, inZone]) =>
    make(
      "th",
      { scope: "colgroup", colSpan: inZone.length, className: "holder first" },
      zone ? t("zone", { zone }) : t("zone.none"),
    );
  const figureHeader = (name, index) =>
    make("th", { scope: "col", className: index ? "figure" : "figure first" }, t(`column.${name}`));
  return make(
    "section",
    { className: "card wide placement", "data-key": "placement" },
    make(
      "header",
      {},
      make("h2", { id: "placement-title" }, t("shards.placement")),
      Object.keys(SYMBOLS).map((role) =>
        make("span", { className: "quiet", "aria-hidden": "true" }, symbol(role), t(`role.${role}`)),
      ),
      summaryToggle(),
    ),
    make(
      "div",
      { className: "scrolls", role: "region", tabIndex: 0, "aria-labelledby": "placement-title" },
      make(
        "table",
        {},
        [1, ...(isSummarized() ? [1] : zones.map(([, inZone]) => inZone.length)), FIGURES.length].map((span) =>
          make("colgroup", { span }),
        ),
        make(
          "thead",
          {},
          !isSummarized() &&
            nodes.some((member) => member.zone) &&
            make(
              "tr",
              { className: "zones" },
              make("td", {}),
              zones.map(zoneHeader),
              make("td", { colSpan: FIGURES.length, className: "first" }),
            ),
          make(
            "tr",
            {},
            make("th", { scope: "col" }, t("column.shard")),
            isSummarized() ? make("th", { scope: "col" }, t("nodes")) : members.map(nodeHeader),
            FIGURES.map(([name], index) => figureHeader(name, index)),
          ),
        ),
        make(
          "tbody",
          {},
          shards.map((shard) => shardRow(shard, members)),
        ),
        make("tfoot", {}, totalRow(shards, members)),
      ),
    ),
    make("p", { className: "quiet" }, t("shards.notes")),
  );
}

function explainUnsharded() {
  const isServed = localReport().routers?.some((router) => router.service === SERVICE);
  return make(
    "section",
    { className: "unsharded" },
    make("h1", {}, t("view.shards")),
    make(
      "div",
      { className: "card hint" },
      make("p", {}, t("shards.purpose")),
      make("p", {}, t(isServed ? "shards.unsharded" : "shards.unserved")),
      isServed && make("pre", { className: "command" }, "quorate shard reshard --shards 16"),
    ),
  );
}

export function showShards() {
  if (!shardedRouter(localReport(), SERVICE)) return explainUnsharded();
  const source = load("/shards", {}, SERVICE);
  const listing = source.data;
  if (listing && listing !== previous.data) {
    // Leaders read their counters when the request arrives. The response is later if it waits for an unreachable node.
    const at = source.finishedAt - source.tookMs;
    addCallRates(listing, previous.data, at - previous.at);
    previous = { data: listing, at };
  }
  return [
    outcomeOf(source),
    listing && [summary(listing), listing.reshard && reshardProgress(listing), slotBar(listing), placement(listing)],
  ];
}
