// The services view: the instances in the Consul catalog, and their health checks.

import { make } from "./base.js";
import { fetchView } from "./fresh.js";
import { canModify, scheduleRender, services } from "./state.js";
import { number, t } from "./words.js";

export const CATALOG_SERVICE = "consul";
const COLORS = { critical: "bad", warning: "warn", passing: "good" };
const COLUMNS = ["instance", "member", "address", "tags", "checks"];
let onlyUnhealthy = false;

export const hasCatalog = () => services().includes(CATALOG_SERVICE);

export const disabledHint = () =>
  make(
    "div",
    { className: "card hint" },
    make("p", {}, t("services.disabled")),
    make("pre", { className: "command" }, "quorate service enable consul"),
  );

export const statusChip = (status, text) => make("span", { className: `chip health ${COLORS[status]}` }, text);

export function checkItem(check) {
  const showsOutput = check.status !== "passing" && check.output;
  return make(
    "li",
    {},
    statusChip(check.status, t(`health.${check.status}`)),
    " ",
    check.name,
    showsOutput && make("small", { className: "quiet mono" }, check.output),
  );
}

function instanceRow(instance) {
  return make(
    "tr",
    { "data-key": `${instance.node}\n${instance.id}` },
    make(
      "th",
      { scope: "row" },
      make(
        "span",
        { className: `node ${COLORS[instance.status]}` },
        make("i", { role: "img", "aria-label": t(`health.${instance.status}`) }),
      ),
      " ",
      instance.id,
    ),
    make("td", {}, instance.node),
    make("td", { className: "mono" }, instance.address),
    make(
      "td",
      {},
      make(
        "div",
        { className: "paths" },
        instance.tags.map((tag) => make("span", { className: "chip" }, tag)),
      ),
    ),
    make(
      "td",
      {},
      instance.checks.length
        ? make("ul", {}, instance.checks.map(checkItem))
        : make("span", { className: "quiet" }, t("nothing")),
    ),
  );
}

function card({ name, counts, instances }) {
  const hidden = Object.values(counts).reduce((sum, count) => sum + count, 0) - instances.length;
  return make(
    "section",
    { className: "card", "data-key": name, "aria-label": name },
    make(
      "header",
      {},
      make("h2", {}, name),
      Object.keys(COLORS).map(
        (status) => counts[status] > 0 && statusChip(status, `${number(counts[status])} ${t(`health.${status}`)}`),
      ),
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
            COLUMNS.map((column) => make("th", { scope: "col" }, t(`column.${column}`))),
          ),
        ),
        make("tbody", {}, instances.map(instanceRow)),
      ),
    ),
    hidden > 0 && make("p", { className: "quiet" }, t("others", { count: hidden })),
  );
}

export function showServices() {
  const title = make("h1", {}, t("view.services"));
  if (!hasCatalog()) return make("section", { className: "catalog" }, title, disabledHint());
  const catalog = fetchView("services", [CATALOG_SERVICE], canModify() ? "change" : "look")[CATALOG_SERVICE];
  const shown = (catalog?.services ?? []).filter(({ counts }) => !onlyUnhealthy || counts.warning || counts.critical);
  const tab = (value, label) =>
    make(
      "button",
      {
        type: "button",
        "aria-pressed": String(value === onlyUnhealthy),
        onclick: () => {
          onlyUnhealthy = value;
          scheduleRender();
        },
      },
      label,
    );
  return make(
    "section",
    { className: "catalog" },
    make(
      "header",
      {},
      title,
      make("div", { className: "tabs" }, tab(false, t("all")), tab(true, t("services.unhealthy"))),
    ),
    shown.map(card),
    shown.length === 0 && make("p", { className: "card hint" }, t(catalog ? "services.none" : "waiting")),
    catalog?.count > catalog?.services.length &&
      make("p", { className: "quiet" }, t("others", { count: catalog.count - catalog.services.length })),
  );
}
