// Leases and sessions with what hangs on them, and what clients watch.

import { make } from "./base.js";
import { nodeName } from "./cluster.js";
import { fresh } from "./fresh.js";
import { duration, number, t } from "./words.js";
import { readable } from "./values.js";

const link = (service, path) => make("a", { className: "mono", href: `#/data/${service}/${encodeURIComponent(path)}` }, readable(path));

function table(columns, rows) {
  return make("div", { className: "scrolls" }, make("table", {}, make("thead", {}, make("tr", {}, columns.map((name) => make("th", { scope: "col" }, t(`column.${name}`))))), make("tbody", {}, rows)));
}

export function showSessions() {
  const found = Object.entries(fresh("sessions")).filter(([, { count, watches }]) => count || watches.length);
  return make(
    "section",
    { className: "sessions" },
    make("h1", {}, t("view.sessions")),
    found.length === 0 && make("p", { className: "card hint" }, t("sessions.none")),
    found.map(([service, { sessions, count, watches }]) =>
      make(
        "section",
        { className: "card", "data-key": service },
        make("h2", {}, t("sessions.of", { service, count })),
        sessions.length > 0 &&
          table(
            ["session", "timeout", ...(sessions.some((each) => each.node !== null) ? ["node"] : []), "hangs"],
            sessions.map((each) =>
              make(
                "tr",
                { "data-key": each.session },
                make("td", { className: "mono" }, each.session),
                make("td", {}, duration(each.timeout_ms)),
                each.node !== null && make("td", {}, nodeName(each.node)),
                make("td", {}, make("div", { className: "paths" }, each.keys.map((path) => link(service, path)), each.count > each.keys.length && make("span", { className: "quiet" }, t("others", { count: each.count - each.keys.length })), !each.count && make("span", { className: "quiet" }, t("nothing")))),
              ),
            ),
          ),
        watches.length > 0 && [
          make("h2", {}, t("watches")),
          table(
            ["watched", "watchers"],
            watches.map((watch) => make("tr", { "data-key": `${watch.is_range} ${watch.path}` }, make("td", { className: "mono" }, readable(watch.path), watch.is_range && make("span", { className: "quiet" }, " …")), make("td", {}, number(watch.clients)))),
          ),
        ],
      ),
    ),
  );
}
