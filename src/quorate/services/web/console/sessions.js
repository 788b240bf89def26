// The sessions view: leases and sessions with their attached keys, and active watches.

import { make } from "./base.js";
import { nodeName } from "./cluster.js";
import { loadView, outcomeOfAll } from "./fresh.js";
import { services } from "./state.js";
import { readable } from "./values.js";
import { table } from "./widgets.js";
import { duration, number, t } from "./words.js";

const link = (service, path) =>
  make("a", { className: "mono", href: `#/data/${service}/${encodeURIComponent(path)}` }, readable(path));

const hasNode = (session) => session.node !== null;

export function showSessions() {
  const sources = services().map((service) => loadView(service, "sessions", {}, { isTimed: true }));
  const activeServices = sources.filter(({ data }) => data?.count || data?.watches.length);
  return make(
    "section",
    { className: "sessions" },
    make("h1", {}, t("view.sessions")),
    outcomeOfAll(sources, activeServices.length === 0 && t("sessions.none")),
    activeServices.map(({ parameters: { service }, data: { sessions, count, watches } }) =>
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
        count > sessions.length && make("p", { className: "quiet" }, t("others", { count: count - sessions.length })),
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
