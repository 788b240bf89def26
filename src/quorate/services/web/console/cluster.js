// The cluster view: current status and load of nodes and groups, and the leadership history.

import { make } from "./base.js";
import { choose, confirm, runAction, send } from "./dialogs.js";
import { describeEvent, leaderPeriods, mergedEvents } from "./history.js";
import { addressOf } from "./node.js";
import { plot, sparkline } from "./plot.js";
import { canModify, choice, localReport, navigate, serversOf, services, shardedRouter, state } from "./state.js";
import { button, headline, table } from "./widgets.js";
import { bytes, duration, list, number, t, time } from "./words.js";

const PLOT_MS = 5 * 60_000;
const COLLAPSED_EVENT_COUNT = 14;
const MAX_LAG_ENTRIES = 100; // tolerance, because nodes report their indexes at slightly different times
const MAX_LISTED_NODES = 9; // a larger cluster is summarized
const MAX_LISTED_PROBLEMS = 5;

const isLarge = () => localReport().members.length > MAX_LISTED_NODES;

/** Return whether the views omit healthy data nodes and shards. */
export const isSummarized = () => isLarge() && !choice("nodes");

/** Return a button that switches the choice `name` between all items and some. */
const allToggle = (name, allLabel, someLabel) =>
  button(choice(name) ? someLabel : allLabel, () => navigate({ [name]: choice(name) ? "" : "all" }), {
    className: "plain",
  });

/** Return the button that switches a large cluster between the summary and the full list. */
export const summaryToggle = () => isLarge() && allToggle("nodes", t("nodes.all"), t("nodes.summarize"));

/** Return the problems that name the unreachable nodes: one for each, or one for all if the cluster is large. */
export const unreachableProblems = (kind, nodes) =>
  isLarge() && nodes.length > 1
    ? [[kind, t("trouble.gone-many", { count: nodes.length })]]
    : nodes.map((node) => [kind, t("trouble.gone", { node })]);

/** Return the start time of the plots: five minutes ago, or later if the cluster is newer. */
const plotStart = () => Math.max(state.at - PLOT_MS, Math.min(state.points[0]?.at ?? state.at, state.at - 60_000));

export const nodeName = (node) => make("span", { className: `node n${node % 7}` }, make("i", {}), t("node", { node }));

/** @param {Admin.GroupStatus} group */
const nameOf = (group) => group.name ?? group.service;
/** @param {Admin.ConsoleStatus} report */
const groupOf = (report, name) => report.groups.find((group) => nameOf(group) === name);
const isSharded = (service) => Boolean(shardedRouter(localReport(), service));

/** Return the names of a service's groups: the service's own name, or one such as "objects/3" for each shard. */
const groupNames = (service) =>
  isSharded(service)
    ? Object.keys(shardedRouter(localReport(), service).shards).map((shard) => `${service}/${shard}`)
    : [service];

/** @type {{ reports: typeof state.reports, byName: Record<string, Admin.GroupStatus[]> }} */
let replicaIndex = { reports: null, byName: null };

/** Return the reports of a group's replicas. */
function replicasOf(name) {
  if (replicaIndex.reports !== state.reports) {
    replicaIndex = { reports: state.reports, byName: {} };
    for (const report of Object.values(state.reports)) {
      for (const group of report.groups) {
        replicaIndex.byName[nameOf(group)] ??= [];
        replicaIndex.byName[nameOf(group)].push(group);
      }
    }
  }
  return replicaIndex.byName[name] ?? [];
}

/**
 * Return the report of a group's leader if a quorum follows it, otherwise null. A node's own role is not enough: the last
 * report of a frozen or partitioned leader remains until its connection times out, long after the next election.
 */
function leaderOf(name) {
  const groups = replicasOf(name);
  const [newest] = groups.filter((group) => group.role === "leader").sort((a, b) => b.term - a.term);
  if (!newest) return null;
  const followers = newest.voters
    .map((node) => state.reports[node] && groupOf(state.reports[node], name))
    .filter((group) => group?.leader === newest.leader && group.term === newest.term);
  // Flexible Paxos has its write quorum in its name, as in "paxos:4+2".
  const quorum = Number(newest.protocol.split("+")[1] ?? Math.floor(newest.voters.length / 2) + 1);
  return followers.length >= quorum ? newest : null;
}

/**
 * Return the schemas of the object code as a node reports them, or undefined if it serves no objects.
 * @param {Admin.ConsoleStatus} report
 */
const schemasOf = (report) => report?.routers?.[0]?.schemas;

/** Return the schemas that members run, oldest first, according to the most recent report. */
function runningSchemas() {
  const [newest] = Object.values(state.reports)
    .map(schemasOf)
    .filter(Boolean)
    .sort((a, b) => b.version - a.version);
  return newest?.registered.filter((schema) => schema.nodes.length) ?? [];
}

// --- health summary --------------------------------------------------------------------------------

/** The conditions whose cause one node cannot see. `findProblems` reports them by comparing the nodes. */
const ONE_SIDED_CODES = ["no_leader", "peer_unreachable"];

/**
 * Return the conditions that a node reports. One without a translation is shown in the node's own words.
 * @param {number | string} node
 * @param {Admin.ConsoleStatus} report
 */
function problemsOf(node, report) {
  return report.conditions
    .filter(({ code, severity }) => severity !== "info" && !ONE_SIDED_CODES.includes(code))
    .map(({ code, severity, subject, message }) => {
      const text = t(`condition.${code}`, { node, subject, why: message.slice(message.indexOf(": ") + 2) });
      return [severity === "critical" ? "bad" : "warn", text.endsWith(`.${code}`) ? message : text];
    });
}

/** Return the names of a service's groups for which no reachable node knows a leader. */
export const leaderlessGroups = (service) =>
  groupNames(service).filter(
    (name) => !leaderOf(name) && replicasOf(name).every((replica) => replica.reported_leader === null),
  );

/** Return the headline that every view starts with while a group has no quorum. */
export function quorumHeadline() {
  const names = services().flatMap((service) => {
    const leaderless = leaderlessGroups(service);
    return leaderless.length === groupNames(service).length ? [service] : leaderless;
  });
  if (!names.length) return null;
  if (names.length > MAX_LISTED_NODES) names.push(t("others", { count: names.splice(MAX_LISTED_NODES - 1).length }));
  const voters = localReport().members.filter((member) => member.voter);
  const here = voters.filter((member) => state.reports[member.node]).length;
  const reach = here * 2 <= voters.length && t("quorum.cut-off", { node: state.hello.node, here, all: voters.length });
  return headline("bad", t("quorum.lost", { groups: list(names) }), [reach, t("quorum.effect")], "quorum");
}

function findProblems() {
  const members = localReport().members;
  const problems = unreachableProblems(
    "bad",
    members.map((member) => member.node).filter((node) => !state.reports[node]),
  );
  for (const [node, report] of Object.entries(state.reports)) problems.push(...problemsOf(node, report));
  if (members.every((member) => state.reports[member.node])) {
    const nodes = Object.keys(state.reports).filter((node) =>
      state.reports[node].conditions.some(({ code }) => code === "peer_unreachable"),
    );
    if (nodes.length) problems.push(["warn", t("trouble.links", { nodes: list(nodes) })]);
  }
  const running = runningSchemas();
  if (running.length > 1)
    problems.push([
      "warn",
      t("trouble.rollout", { schema: running.at(-1).number, done: running.at(-1).nodes.length, all: members.length }),
    ]);
  return [...new Map(problems.map((problem) => [problem[1], problem])).values()]; // Several nodes may report the same.
}

function summary() {
  const problems = findProblems();
  if (!problems.length && quorumHeadline()) return null;
  const worst = problems.some(([kind]) => kind === "bad") ? "bad" : problems.length ? "warn" : "good";
  if (isSummarized() && problems.length > MAX_LISTED_PROBLEMS)
    problems.push([worst, t("trouble.more", { count: problems.splice(MAX_LISTED_PROBLEMS - 1).length })]);
  const reachableCount = Object.keys(state.reports).length;
  return headline(worst, problems[0]?.[1] ?? t("well"), [
    ...problems.slice(1).map(([, text]) => text),
    t("summary", { here: reachableCount, all: localReport().members.length, services: list(services()) }),
  ]);
}

// --- nodes -------------------------------------------------------------------------------------------

/** Return a menu's choice that makes `node` the leader of a group, or null if it cannot become that now. */
export function transferChoice(name, node, label) {
  const group = leaderOf(name);
  if (!group || group.leader === node || !group.voters.includes(node) || !state.reports[node]) return null;
  const run = () => runAction(() => send("/transfer", { service: name, node, leader: group.leader, forward: true }));
  return { label, text: t("lead.text", { node: group.leader }), run };
}

async function removeMember(node, expected) {
  const body = { change: "remove", node, expected };
  const dryRun = await send("/members", { ...body, dry_run: true }).catch((error) => ({ problem: error.message }));
  const text = [t("remove.text", { node }), dryRun.danger].filter(Boolean).join(" ");
  if (dryRun.problem) await runAction(() => dryRun);
  else if (await confirm(t("remove", { node }), text, t("remove.do")))
    await runAction(() => send("/members", { ...body, force: Boolean(dryRun.danger) }));
}

/** @param {Admin.MemberStatus} member */
function menu(member) {
  const { node } = member;
  const choices = [];
  if (addressOf(member) && node !== state.hello.node)
    choices.push({ label: t("open"), text: addressOf(member), run: () => window.open(addressOf(member)) });
  if (canModify()) {
    const expected = localReport().membership.version;
    const names = services().flatMap(groupNames);
    choices.push(...names.map((name) => transferChoice(name, node, t("lead", { service: name }))).filter(Boolean));
    if (!member.voter && !member.data_node)
      choices.push({
        label: t("promote", { node }),
        text: t("promote.text", { node }),
        run: () => runAction(() => send("/members", { change: "promote", node, expected })),
      });
    choices.push({
      label: t("remove", { node }),
      text: t("remove.short"),
      run: () => removeMember(node, expected),
    });
  }
  if (!choices.length) return null;
  const title = t("menu", { node });
  return button("⋯", () => choose(t("node", { node }), choices), { className: "icon", "aria-label": title, title });
}

const metric = (name, value, className = "") => make("div", {}, make("dt", {}, name), make("dd", { className }, value));

/** @param {Admin.ConsoleStatus} report */
function lagOf(report) {
  const behind = report.groups.map(
    (group) => Math.max(...replicasOf(nameOf(group)).map((replica) => replica.applied_index)) - group.applied_index,
  );
  return Math.max(0, ...behind);
}

/** @param {Admin.MemberStatus} member */
function card(member) {
  const report = state.reports[member.node];
  const claimed = report?.groups.filter((group) => group.role === "leader") ?? [];
  const led = claimed.filter((group) => group === leaderOf(nameOf(group)));
  const ledServices = services().filter(
    (service) => !isSharded(service) && led.some((group) => nameOf(group) === service),
  );
  const ledShards = led.filter((group) => isSharded(group.service)).length;
  const memberRole = member.data_node ? "nodes.data" : member.voter ? "follows" : "learns";
  if (ledShards) ledServices.push(t("figure.shards", { count: ledShards }));
  const roleLabel = report
    ? ledServices.length
      ? t("leads", { services: list(ledServices) })
      : t(led.length < claimed.length ? "role.unconfirmed" : memberRole)
    : t("silent");
  const points = state.points
    .filter((point) => point.at >= plotStart())
    .map((point) => [point.at, point.nodes[member.node] ?? 0]);
  const lag = report ? lagOf(report) : 0;
  const isLagKnown = report?.groups.every((group) => leaderOf(nameOf(group))); // an unreachable node may be ahead
  const schemas = schemasOf(report);
  const clients = report && serversOf(report).reduce((sum, server) => sum + (server.frontend.connections ?? 0), 0);
  return make(
    "article",
    { className: `card machine ${report ? "" : "down"}`, "data-key": member.node },
    make(
      "header",
      {},
      make("h2", {}, nodeName(member.node)),
      make("span", { className: ledServices.length ? "chip led" : "chip" }, roleLabel),
      menu(member),
    ),
    report && [
      make(
        "div",
        { className: `rate n${member.node % 7}` },
        make("b", {}, number(Math.round(points.at(-1)?.[1] ?? 0))),
        make("span", { className: "quiet" }, t("per-second")),
        sparkline(points, plotStart(), state.at),
      ),
      make(
        "dl",
        {},
        metric(t("clients"), number(clients)),
        metric(
          t("behind"),
          lag > MAX_LAG_ENTRIES ? t("entries", { count: lag }) : isLagKnown ? t("in-step") : "–",
          lag > MAX_LAG_ENTRIES ? "warn" : "",
        ),
        metric(t("disk"), duration(report.wal_fsync_ms), report.wal_fsync_ms > 10 ? "warn" : ""),
        metric(t("cpu"), report.cpu === undefined ? "–" : `${number(Math.round(report.cpu * 1000) / 10)} %`),
        metric(t("log"), bytes(report.wal_bytes)),
        metric(t("runs"), duration(report.uptime_s * 1000)),
        schemas &&
          metric(
            t("schema"),
            schemas.refusal ? t("schema.refused") : String(schemas.number ?? "–"),
            schemas.refusal ? "bad" : "",
          ),
      ),
    ],
    !report && make("p", { className: "quiet" }, t("silent.text")),
  );
}

/** @param {Admin.MemberStatus} member */
function needsAttention(member) {
  const report = state.reports[member.node];
  return (
    !report ||
    member.resyncing ||
    member.leaving ||
    problemsOf(member.node, report).length > 0 ||
    lagOf(report) > MAX_LAG_ENTRIES
  );
}

/**
 * Return the cards of the nodes. A summary has cards only for the core nodes and the first few data nodes in trouble.
 */
function machines() {
  const { members } = localReport();
  const dataNodes = members.filter((member) => member.data_node);
  const unhealthy = dataNodes.filter(needsAttention);
  const listed = isSummarized()
    ? [...members.filter((member) => !member.data_node), ...unhealthy.slice(0, MAX_LISTED_NODES)]
    : members;
  const tile = (member) =>
    make("li", {}, make(unhealthy.includes(member) ? "strong" : "span", {}, String(member.node)));
  return [
    isLarge() &&
      make(
        "section",
        { className: "card wide data-nodes", "data-key": "data-nodes" },
        make(
          "header",
          {},
          make("h2", {}, t("nodes.healthy", { healthy: dataNodes.length - unhealthy.length, all: dataNodes.length })),
          summaryToggle(),
        ),
        make("ul", {}, dataNodes.map(tile)),
      ),
    make("section", { className: "machines", "aria-label": t("nodes") }, listed.map(card)),
  ];
}

// --- services ------------------------------------------------------------------------------------------

const STORE_METRICS = ["znodes", "keys", "objects", "sessions", "leases", "revision", "zxid"];

/** Return whether a group gets its own row. A summary omits the shards that have a leader. */
const isListed = (name) => !isSummarized() || !name.includes("/") || !leaderOf(name);

/** Return a service's row, followed by one row for each of its shards. */
function serviceRows(service) {
  if (!isSharded(service)) return [groupRow(service)];
  const names = groupNames(service);
  const leaders = names.map(leaderOf).filter(Boolean);
  const objects = leaders.reduce((sum, leader) => sum + (leader.store.objects ?? 0), 0);
  const total = make(
    "tr",
    { "data-key": service },
    make("th", { scope: "row" }, make("a", { href: `#/data/${service}` }, service)),
    make("td", { colSpan: 3 }, t("figure.shards", { count: names.length })),
    make("td", {}, number(Math.round(state.points.at(-1)?.services[service] ?? 0))),
    make("td", { className: "quiet" }, leaders.length === names.length ? t("figure.objects", { count: objects }) : ""),
  );
  return [total, ...names.filter(isListed).map(groupRow)];
}

function groupRow(name) {
  const [service, shard] = name.split("/");
  const leader = leaderOf(name);
  const replicas = Object.entries(state.reports)
    .map(([node, report]) => /** @type {const} */ ([node, groupOf(report, name)]))
    .filter(
      ([node, replica]) =>
        replica || !(shard || localReport().members.some((member) => member.data_node && member.node === Number(node))),
    );
  // No reachable node may hold the shard.
  /** @type {Partial<Admin.GroupStatus>} */
  const group = leader ?? groupOf(localReport(), name) ?? replicas[0]?.[1] ?? { store: {} };
  const [termName, term] = (group.term_label ?? "").split(" ");
  const counts = STORE_METRICS.filter((key) => key in group.store)
    .slice(0, 3)
    .map((key) => t(`figure.${key}`, { count: group.store[key] }));
  const rate = state.points.at(-1)?.services[service] ?? 0;
  const appliedIndexes = replicas.map(([node, replica]) => [Number(node), replica?.applied_index ?? 0]);
  const maxIndex = Math.max(0, ...appliedIndexes.map(([, index]) => index));
  return make(
    "tr",
    { "data-key": name },
    make("th", { scope: "row" }, shard ? name : make("a", { href: `#/data/${service}` }, service)),
    make("td", {}, leader ? nodeName(leader.leader) : make("b", { className: "bad" }, t("nobody"))),
    make(
      "td",
      {},
      group.protocol && [
        `${t(`term.${termName}`)} ${term ?? ""}`,
        make("span", { className: "quiet" }, ` ${group.protocol}`),
      ],
    ),
    make(
      "td",
      {},
      appliedIndexes.map(([node, index]) =>
        make(
          "span",
          { className: `pip n${node % 7}`, title: t("position", { node, behind: maxIndex - index, position: index }) },
          make("i", { className: maxIndex - index > MAX_LAG_ENTRIES ? "late" : "" }),
        ),
      ),
      make("span", { className: "quiet" }, ` ${number(maxIndex)}`),
    ),
    make("td", {}, shard ? "" : number(Math.round(rate))),
    make("td", { className: "quiet" }, counts.join(" · ")),
  );
}

// --- leadership history ----------------------------------------------------------------------------

function timeline() {
  const all = mergedEvents();
  const from = Math.max(state.at - 60 * 60_000, Math.min(all[0]?.at_ms ?? state.at, state.at - 60_000));
  const offset = (at) => `${(((Math.max(at, from) - from) / (state.at - from)) * 100).toFixed(2)}%`;
  const width = (start, end) => `${(((end - Math.max(start, from)) / (state.at - from)) * 100).toFixed(2)}%`;
  const newest = all.toReversed();
  const leaderless = services().flatMap(leaderlessGroups);
  return make(
    "section",
    { className: "card past" },
    make("h2", {}, t("past")),
    make(
      "div",
      { className: "strips" },
      services()
        .flatMap(groupNames)
        .filter(isListed)
        .map((service) =>
          make(
            "div",
            { className: "strip", "data-key": service },
            make("span", {}, service),
            make(
              "div",
              {},
              leaderPeriods(service, all, leaderless.includes(service))
                .filter((period) => period.until > from)
                .map((period) =>
                  make(
                    "i",
                    {
                      className: period.node === null ? "none" : `n${period.node % 7}`,
                      style: `left: ${offset(period.from)}; width: ${width(period.from, period.until)}`,
                      title:
                        period.node === null
                          ? t("past.nobody", { time: duration(period.until - period.from) })
                          : t("past.led", { node: period.node, from: time(period.from) }),
                    },
                    period.node === null ? "" : String(period.node),
                  ),
                ),
            ),
          ),
        ),
      (!isSummarized() || services().flatMap(groupNames).some(isListed)) &&
        make("div", { className: "scale quiet" }, make("time", {}, time(from)), make("time", {}, t("now"))),
    ),
    make(
      "ol",
      { className: "events" },
      newest
        .slice(0, choice("events") ? 200 : COLLAPSED_EVENT_COUNT)
        .map((event) =>
          make(
            "li",
            { "data-key": `${event.at_ms}-${event.kind}` },
            make("time", { className: "quiet" }, time(event.at_ms)),
            make("span", { className: event.severity }, describeEvent(event)),
          ),
        ),
    ),
    newest.length > COLLAPSED_EVENT_COUNT && allToggle("events", t("more"), t("less")),
  );
}

export function showCluster() {
  const timeRange = { from: plotStart(), to: state.at };
  const points = state.points.filter((point) => point.at >= timeRange.from);
  const line = (name, className, value) => ({
    name,
    className,
    points: points.filter((point) => value(point) !== null).map((point) => [point.at, value(point)]),
  });
  const ms = (value) => duration(value);
  return [
    summary(),
    ...machines(),
    make(
      "section",
      { className: "plots" },
      plot(
        "rate",
        t("plot.rate"),
        services().map((service, at) => line(service, `n${at % 7}`, (point) => point.services[service] ?? 0)),
        { ...timeRange, show: (value) => number(Math.round(value)), least: 10 },
      ),
      plot(
        "time",
        t("plot.time"),
        [
          line(t("plot.median"), "n0", (point) => point.write),
          line(t("plot.slow"), "n1", (point) => point.slow),
          line(t("plot.sync"), "n2", (point) => point.sync),
        ],
        { ...timeRange, show: ms },
      ),
    ),
    make(
      "section",
      { className: "card wide" },
      make("h2", {}, t("services")),
      table(["service", "leader", "term", "replicas", "rate", "contents"], services().flatMap(serviceRows)),
    ),
    timeline(),
  ];
}
