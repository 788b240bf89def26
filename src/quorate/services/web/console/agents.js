// The agents view: the Consul agents of servers and application hosts, with their services and failing checks.

import { make } from "./base.js";
import { loadView, outcomeOf } from "./fresh.js";
import { CATALOG_SERVICE, checkItem, disabledHint, hasCatalog, statusChip } from "./services.js";
import { choice } from "./state.js";
import { searchBox, table } from "./widgets.js";
import { t } from "./words.js";

const COLUMNS = ["member", "address", "role", "status", "services", "failing"];

/** Return the note after a list that is empty, or that has fewer than `count` items. */
const remainder = (items, count) =>
  (count === 0 || count > items.length) &&
  make("span", { className: "quiet" }, count ? t("others", { count: count - items.length }) : t("nothing"));

function agentRow(agent) {
  return make(
    "tr",
    { "data-key": agent.name },
    make("th", { scope: "row" }, agent.name),
    make("td", { className: "mono" }, agent.address),
    make("td", {}, t(agent.is_server ? "agent.server" : "agent.client")),
    make(
      "td",
      {},
      agent.is_alive ? statusChip("passing", t("agent.alive")) : statusChip("critical", t("agent.failed")),
    ),
    make(
      "td",
      {},
      make(
        "div",
        { className: "paths" },
        agent.services.map((id) => make("span", { className: "chip" }, id)),
        remainder(agent.services, agent.service_count),
      ),
    ),
    make(
      "td",
      {},
      make("ul", {}, agent.failing_checks.map(checkItem)),
      remainder(agent.failing_checks, agent.failing_check_count),
    ),
  );
}

function card({ agents, count, failed_count: failed }) {
  return make(
    "section",
    { className: "card" },
    make(
      "header",
      {},
      make("h2", {}, t("agents.count", { count })),
      failed > 0 && statusChip("critical", t("agents.failed", { count: failed })),
    ),
    table(COLUMNS, agents.map(agentRow)),
    count > agents.length && make("p", { className: "quiet" }, t("agents.others", { count: count - agents.length })),
  );
}

export function showAgents() {
  const title = make("h1", {}, t("view.agents"));
  if (!hasCatalog()) return make("section", { className: "catalog" }, title, disabledHint());
  const source = loadView(CATALOG_SERVICE, "agents", { search: choice("search").trim() });
  return make(
    "section",
    { className: "catalog agents", "data-key": "agents" },
    make("header", {}, title, searchBox(t("agents.search"))),
    source.data?.count > 0 && card(source.data),
    outcomeOf(source, !source.data?.count && t("agents.none")),
  );
}
