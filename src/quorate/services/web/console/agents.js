// The agents view: the Consul agents of servers and application hosts, with their services and failing checks.

import { make } from "./base.js";
import { fetchView } from "./fresh.js";
import { CATALOG_SERVICE, checkItem, disabledHint, hasCatalog, statusChip } from "./services.js";
import { canModify, scheduleRender } from "./state.js";
import { t } from "./words.js";

const COLUMNS = ["member", "address", "role", "status", "services", "failing"];
let search = "";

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
    make(
      "div",
      { className: "scrolls", tabIndex: 0 },
      make(
        "table",
        {},
        make(
          "thead",
          {},
          make(
            "tr",
            {},
            COLUMNS.map((column) => make("th", { scope: "col", className: `column-${column}` }, t(`column.${column}`))),
          ),
        ),
        make("tbody", {}, agents.map(agentRow)),
      ),
    ),
    count > agents.length && make("p", { className: "quiet" }, t("agents.others", { count: count - agents.length })),
  );
}

export function showAgents() {
  const title = make("h1", {}, t("view.agents"));
  if (!hasCatalog()) return make("section", { className: "catalog" }, title, disabledHint());
  const overview = fetchView("agents", [CATALOG_SERVICE], canModify() ? "change" : "look", search.trim())[
    CATALOG_SERVICE
  ];
  return make(
    "section",
    { className: "catalog agents", "data-key": "agents" },
    make(
      "header",
      {},
      title,
      make("input", {
        type: "search",
        value: search,
        placeholder: t("agents.search"),
        "aria-label": t("agents.search"),
        oninput: (event) => {
          search = event.target.value;
          scheduleRender();
        },
      }),
    ),
    overview?.count ? card(overview) : make("p", { className: "card hint" }, t(overview ? "agents.none" : "waiting")),
  );
}
