// The services view: the instances in the Consul catalog, and their health checks.

import { make } from "./base.js";
import { leaderlessGroups } from "./cluster.js";
import { loadView, outcomeOf } from "./fresh.js";
import { choice, services, state } from "./state.js";
import { choiceButton, table } from "./widgets.js";
import { number, t } from "./words.js";

export const CATALOG_SERVICE = "consul";
const COLORS = { critical: "bad", warning: "warn", passing: "good" };
const COLUMNS = ["instance", "member", "address", "tags", "checks"];

export const hasCatalog = () => services().includes(CATALOG_SERVICE);

export const disabledHint = () =>
  make(
    "div",
    { className: "card hint" },
    make("p", {}, t("services.disabled")),
    make("pre", { className: "command" }, "quorate service enable consul"),
  );

/** Return whether the catalog is current. Without a quorum, it cannot record that an agent or a check has failed. */
const isCurrent = () => !state.isDisconnected && !leaderlessGroups(CATALOG_SERVICE).length;
const colorOf = (status) => (isCurrent() ? COLORS[status] : "quiet");
const qualify = (text) => (isCurrent() ? text : t("last-known", { text }));

export const statusChip = (status, text) =>
  make("span", { className: `chip health ${colorOf(status)}` }, qualify(text));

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
        { className: `node ${colorOf(instance.status)}` },
        make("i", { role: "img", "aria-label": qualify(t(`health.${instance.status}`)) }),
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
    table(COLUMNS, instances.map(instanceRow)),
    hidden > 0 && make("p", { className: "quiet" }, t("others", { count: hidden })),
  );
}

export function showServices() {
  const title = make("h1", {}, t("view.services"));
  if (!hasCatalog()) return make("section", { className: "catalog" }, title, disabledHint());
  const source = loadView(CATALOG_SERVICE, "services");
  const catalog = source.data;
  const shown = (catalog?.services ?? []).filter(({ counts }) => !choice("only") || counts.warning || counts.critical);
  return make(
    "section",
    { className: "catalog" },
    make(
      "header",
      {},
      title,
      make(
        "div",
        { className: "tabs" },
        choiceButton(t("all"), "only", ""),
        choiceButton(t("services.unhealthy"), "only", "unhealthy"),
      ),
    ),
    shown.map(card),
    outcomeOf(source, shown.length === 0 && t("services.none")),
    catalog?.count > catalog?.services.length &&
      make("p", { className: "quiet" }, t("others", { count: catalog.count - catalog.services.length })),
  );
}
