// Nodes and groups as they are now, how busy they are, and who led when.

import { make } from "./base.js";
import { attempt, choose, confirm } from "./dialogs.js";
import { addressOf, ask, openConsole } from "./node.js";
import { plot, spark } from "./plot.js";
import { changed, mayChange, own, services, state } from "./state.js";
import { bytes, duration, list, number, t, time } from "./words.js";
import { happenings, reigns, tellHappening } from "./history.js";

const PLOT_MS = 5 * 60_000;
const SHOWN = 14;
const LATE = 100; // entries: nodes tell their positions at slightly different moments
let isWhole = false;

/** Where plots begin: five minutes ago, or with a young cluster. */
const begin = () => Math.max(state.at - PLOT_MS, Math.min(state.points[0]?.at ?? state.at, state.at - 60_000));

export const nodeName = (node) => make("span", { className: `node n${node % 7}` }, make("i", {}), t("node", { node }));

const groupOf = (report, service) => report.groups.find((group) => group.service === service);

/** Who leads a service, if a quorum of the nodes that answer follows somebody. */
function leaderOf(service) {
  const groups = Object.values(state.reports).map((report) => groupOf(report, service)).filter(Boolean);
  const leader = groups.find((group) => group.role === "leader");
  const followers = groups.filter((group) => leader && group.leader === leader.leader && group.term === leader.term);
  return leader && followers.length * 2 > leader.voters.length ? leader : null;
}

// --- what is wrong -------------------------------------------------------------------------------

function troubles() {
  const found = [];
  const members = own().members;
  for (const member of members) {
    if (!state.reports[member.node]) found.push(["bad", t("trouble.gone", { node: member.node })]);
    else if (member.resyncing) found.push(["warn", t("trouble.refilling", { node: member.node })]);
  }
  for (const service of services()) if (!leaderOf(service)) found.push(["bad", t("trouble.leaderless", { service })]);
  for (const [node, report] of Object.entries(state.reports)) {
    if (report.disk_full) found.push(["bad", t("trouble.full", { node })]);
    if (report.state !== "member") found.push(["warn", t("trouble.waits", { node, why: report.waiting_for ?? report.state })]);
    for (const group of report.groups) if (group.divergent_voters.length) found.push(["bad", t("trouble.differs", { service: group.service })]);
  }
  return found;
}

function summary() {
  const found = troubles();
  const worst = found.some(([kind]) => kind === "bad") ? "bad" : found.length ? "warn" : "good";
  const here = Object.keys(state.reports).length;
  return make(
    "section",
    { className: `summary ${worst}`, "aria-live": "polite" },
    make("i", { className: "light", "aria-hidden": "true" }),
    make(
      "div",
      {},
      make("h1", {}, found.length ? found[0][1] : t("well")),
      make("p", { className: "quiet" }, [...found.slice(1).map(([, text]) => text), t("summary", { here, all: own().members.length, services: list(services()) })].join(" · ")),
    ),
  );
}

// --- nodes -------------------------------------------------------------------------------------------

const transfer = (service, node) => attempt(() => ask("/transfer", { body: { service, node, forward: true }, right: "change" }));

async function changeMember(change, node) {
  const judged = await ask("/members", { body: { change, node, dry_run: true }, right: "change" });
  const text = [t(`${change}.text`, { node }), judged.danger, judged.problem].filter(Boolean).join(" ");
  if (!judged.problem && (await confirm(t(change, { node }), text, t(`${change}.do`)))) {
    await attempt(() => ask("/members", { body: { change, node, force: Boolean(judged.danger) }, right: "change" }));
  } else if (judged.problem) await attempt(async () => judged);
}

function menu(member) {
  const { node } = member;
  const choices = [];
  if (addressOf(member) && node !== state.hello.node) choices.push({ label: t("open"), text: addressOf(member), run: () => openConsole(addressOf(member)) });
  if (mayChange()) {
    for (const service of services()) {
      const leader = leaderOf(service);
      if (member.voter && state.reports[node] && leader && leader.leader !== node) {
        choices.push({ label: t("lead", { service }), text: t("lead.text", { node: leader.leader }), run: () => transfer(service, node) });
      }
    }
    if (!member.voter) choices.push({ label: t("promote", { node }), text: t("promote.text", { node }), run: () => attempt(() => ask("/members", { body: { change: "promote", node }, right: "change" })) });
    choices.push({ label: t("remove", { node }), text: t("remove.short"), run: () => changeMember("remove", node).catch((error) => attempt(() => Promise.reject(error))) });
  }
  if (!choices.length) return null;
  return make("button", { type: "button", className: "icon", "aria-label": t("menu", { node }), title: t("menu", { node }), onclick: () => choose(t("node", { node }), choices) }, "⋯");
}

const figure = (name, value, className = "") => make("div", {}, make("dt", {}, name), make("dd", { className }, value));

function lagOf(report) {
  const positions = Object.values(state.reports).map((each) => Object.fromEntries(each.groups.map((group) => [group.service, group.applied_index])));
  const behind = report.groups.map((group) => Math.max(...positions.map((all) => all[group.service] ?? 0)) - group.applied_index);
  return Math.max(0, ...behind);
}

function card(member) {
  const report = state.reports[member.node];
  const led = report ? services().filter((service) => groupOf(report, service)?.role === "leader") : [];
  const state_ = report ? (led.length ? t("leads", { services: list(led) }) : t(member.voter ? "follows" : "learns")) : t("silent");
  const points = state.points.filter((point) => point.at >= begin()).map((point) => [point.at, point.nodes[member.node] ?? 0]);
  const lag = report ? lagOf(report) : 0;
  const clients = report?.groups.reduce((sum, group) => sum + (group.frontend.connections ?? 0), 0);
  return make(
    "article",
    { className: `card machine ${report ? "" : "down"}`, "data-key": member.node },
    make("header", {}, make("h2", {}, nodeName(member.node)), make("span", { className: led.length ? "chip led" : "chip" }, state_), menu(member)),
    report && [
      make("div", { className: `rate n${member.node % 7}` }, make("b", {}, number(Math.round(points.at(-1)?.[1] ?? 0))), make("span", { className: "quiet" }, t("per-second")), spark(points, begin(), state.at)),
      make(
        "dl",
        {},
        figure(t("clients"), number(clients)),
        figure(t("behind"), lag > LATE ? t("entries", { count: lag }) : t("in-step"), lag > LATE ? "warn" : ""),
        figure(t("disk"), duration(report.wal_fsync_ms), report.wal_fsync_ms > 10 ? "warn" : ""),
        figure(t("cpu"), report.cpu === undefined ? "–" : `${number(Math.round(report.cpu * 1000) / 10)} %`),
        figure(t("log"), bytes(report.wal_bytes)),
        figure(t("runs"), duration(report.uptime_s * 1000)),
      ),
    ],
    !report && make("p", { className: "quiet" }, t("silent.text")),
  );
}

// --- services ------------------------------------------------------------------------------------------

const FIGURES = ["znodes", "keys", "objects", "sessions", "leases", "revision", "zxid"];

function serviceRow(service) {
  const leader = leaderOf(service);
  const group = leader ?? groupOf(own(), service);
  const [word, term] = (group.term_label ?? "").split(" ");
  const counts = FIGURES.filter((name) => name in group.store).slice(0, 3).map((name) => t(`figure.${name}`, { count: group.store[name] }));
  const rate = state.points.at(-1)?.services[service] ?? 0;
  const positions = Object.entries(state.reports).map(([node, report]) => [node, groupOf(report, service)?.applied_index ?? 0]);
  const most = Math.max(...positions.map(([, position]) => position));
  return make(
    "tr",
    { "data-key": service },
    make("th", { scope: "row" }, make("a", { href: `#/data/${service}` }, service)),
    make("td", {}, leader ? nodeName(leader.leader) : make("b", { className: "bad" }, t("nobody"))),
    make("td", {}, `${t(`generation.${word}`)} ${term ?? ""}`, make("span", { className: "quiet" }, ` ${group.protocol}`)),
    make(
      "td",
      {},
      positions.map(([node, position]) => make("span", { className: `pip n${node % 7}`, title: t("position", { node, behind: most - position, position }) }, make("i", { className: most - position > LATE ? "late" : "" }))),
      make("span", { className: "quiet" }, ` ${number(most)}`),
    ),
    make("td", {}, number(Math.round(rate))),
    make("td", { className: "quiet" }, counts.join(" · ")),
  );
}

// --- the past ------------------------------------------------------------------------------------------

function timeline() {
  const all = happenings();
  const from = Math.max(state.at - 60 * 60_000, Math.min(all[0]?.at_ms ?? state.at, state.at - 60_000));
  const share = (at) => `${(((Math.max(at, from) - from) / (state.at - from)) * 100).toFixed(2)}%`;
  const width = (start, end) => `${(((end - Math.max(start, from)) / (state.at - from)) * 100).toFixed(2)}%`;
  const newest = all.toReversed();
  return make(
    "section",
    { className: "card past" },
    make("h2", {}, t("past")),
    make(
      "div",
      { className: "strips" },
      services().map((service) =>
        make(
          "div",
          { className: "strip", "data-key": service },
          make("span", {}, service),
          make(
            "div",
            {},
            reigns(service, all)
              .filter((reign) => reign.until > from)
              .map((reign) => make("i", { className: reign.node < 0 ? "none" : `n${reign.node % 7}`, style: `left: ${share(reign.from)}; width: ${width(reign.from, reign.until)}`, title: reign.node < 0 ? t("past.nobody", { time: duration(reign.until - reign.from) }) : t("past.led", { node: reign.node, from: time(reign.from) }) }, reign.node < 0 ? "" : String(reign.node))),
          ),
        ),
      ),
      make("div", { className: "scale quiet" }, make("time", {}, time(from)), make("time", {}, t("now"))),
    ),
    make(
      "ol",
      { className: "events" },
      newest.slice(0, isWhole ? 200 : SHOWN).map((happening) => make("li", { "data-key": `${happening.at_ms}-${happening.what}` }, make("time", { className: "quiet" }, time(happening.at_ms)), make("span", { className: happening.kind }, tellHappening(happening)))),
    ),
    newest.length > SHOWN && make("button", { type: "button", className: "plain", onclick: () => ((isWhole = !isWhole), changed()) }, t(isWhole ? "less" : "more")),
  );
}

export function showCluster() {
  const window_ = { from: begin(), to: state.at };
  const points = state.points.filter((point) => point.at >= window_.from);
  const line = (name, className, value) => ({ name, className, points: points.filter((point) => value(point) !== null).map((point) => [point.at, value(point)]) });
  const ms = (value) => duration(value);
  return [
    summary(),
    make("section", { className: "machines", "aria-label": t("nodes") }, own().members.map(card)),
    make(
      "section",
      { className: "plots" },
      plot("rate", t("plot.rate"), services().map((service, at) => line(service, `s${at}`, (point) => point.services[service] ?? 0)), { ...window_, show: (value) => number(Math.round(value)), least: 10 }),
      plot("time", t("plot.time"), [line(t("plot.median"), "s0", (point) => point.write), line(t("plot.slow"), "s1", (point) => point.slow), line(t("plot.sync"), "s2", (point) => point.sync)], { ...window_, show: ms }),
    ),
    make(
      "section",
      { className: "card wide" },
      make("h2", {}, t("services")),
      make(
        "div",
        { className: "scrolls" },
        make(
          "table",
          {},
          make("thead", {}, make("tr", {}, ["service", "leader", "generation", "replicas", "rate", "contents"].map((name) => make("th", { scope: "col" }, t(`column.${name}`))))),
          make("tbody", {}, services().map(serviceRow)),
        ),
      ),
    ),
    timeline(),
  ];
}
