// The sessions view: leases and sessions with their attached keys, and active watches.

import { make } from "./base.js";
import { nodeName } from "./cluster.js";
import { fetchView } from "./fresh.js";
import { readable } from "./values.js";
import { duration, number, t } from "./words.js";

const link = (service, path) =>
  make("a", { className: "mono", href: `#/data/${service}/${encodeURIComponent(path)}` }, readable(path));

const hasNode = (session) => session.node !== null;

function table(columns, rows) {
  return make(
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
          columns.map((name) => make("th", { scope: "col" }, t(`column.${name}`))),
        ),
      ),
      make("tbody", {}, rows),
    ),
  );
}

export function showSessions() {
  const activeServices = Object.entries(fetchView("sessions")).filter(
    ([, { count, watches }]) => count || watches.length,
  );
  return make(
    "section",
    { className: "sessions" },
    make("h1", {}, t("view.sessions")),
    activeServices.length === 0 && make("p", { className: "card hint" }, t("sessions.none")),
    activeServices.map(([service, { sessions, count, watches }]) =>
      make(
        "section",
        { className: "card", "data-key": service },
        make("h2", {}, t("sessions.of", { service, count })),
        sessions.length > 0 &&
          table(
            ["session", "timeout", ...(sessions.some(hasNode) ? ["node"] : []), "hangs"],
            sessions.map((session) =>
              make(
                "tr",
                { "data-key": session.session },
                make("td", { className: "mono" }, session.session),
                make("td", {}, session.timeout_ms ? duration(session.timeout_ms) : t("nothing")),
                sessions.some(hasNode) && make("td", {}, hasNode(session) ? nodeName(session.node) : "–"),
                make(
                  "td",
                  {},
                  make(
                    "div",
                    { className: "paths" },
                    session.keys.map((path) => link(service, path)),
                    session.count > session.keys.length &&
                      make("span", { className: "quiet" }, t("others", { count: session.count - session.keys.length })),
                    !session.count && make("span", { className: "quiet" }, t("nothing")),
                  ),
                ),
              ),
            ),
          ),
        watches.length > 0 && [
          make("h2", {}, t("watches")),
          table(
            ["watched", "watchers"],
            watches.map((watch) =>
              make(
                "tr",
                { "data-key": `${watch.is_range} ${watch.path}` },
                make(
                  "td",
                  { className: "mono" },
                  readable(watch.path),
                  watch.is_range && make("span", { className: "quiet" }, " …"),
                ),
                make("td", {}, number(watch.clients)),
              ),
            ),
          ),
        ],
      ),
    ),
  );
}
