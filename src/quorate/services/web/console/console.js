// Console entry point: renders the header, the connection alert and one of the views whenever `state` changes.

import { showAgents } from "./agents.js";
import { $, ignoreRepeatedInput, make, update } from "./base.js";
import { quorumHeadline, showCluster } from "./cluster.js";
import { showData } from "./data.js";
import { inFlightNotice } from "./dialogs.js";
import { showEventual } from "./eventual.js";
import { shellCommand } from "./exact.js";
import { showWithAge } from "./fresh.js";
import { showLocks } from "./locks.js";
import { addressOf, findClusterMismatch, followStream, logIn, logOut } from "./node.js";
import { applyPreferences, preferenceControls } from "./preferences.js";
import { hasCatalog, showServices } from "./services.js";
import { showSessions } from "./sessions.js";
import { showShards } from "./shards.js";
import { canModify, choice, hasEventualObjects, localReport, scheduleRender, setRenderer, state } from "./state.js";
import { hasTasks, showTasks } from "./tasks.js";
import { t } from "./words.js";

const VIEWS = {
  cluster: showCluster,
  shards: showShards,
  eventual: showEventual,
  services: showServices,
  agents: showAgents,
  data: showData,
  locks: showLocks,
  tasks: showTasks,
  sessions: showSessions,
};
const IS_LISTED = { eventual: hasEventualObjects, services: hasCatalog, agents: hasCatalog, tasks: hasTasks };
const LOGIN_LINK = /^#[\w-]{40}$/;

let loginError = "";

function header() {
  const views = Object.keys(VIEWS).filter((view) => IS_LISTED[view]?.() ?? true);
  return [
    make(
      "a",
      { className: "brand", href: "#/cluster" },
      make("img", { src: "/-/icon.svg", alt: "" }),
      make("b", {}, "Quorate"),
      make("span", { className: "quiet" }, state.hello?.cluster ?? ""),
    ),
    make(
      "nav",
      {},
      views.map((view) =>
        make(
          "a",
          {
            href: (view !== state.view && state.addresses[view]) || `#/${view}`,
            "aria-current": view === state.view ? "page" : null,
          },
          t(`view.${view}`),
        ),
      ),
    ),
    make(
      "div",
      { className: "tools" },
      state.hello &&
        !state.needsLogin &&
        make(
          "span",
          { className: "who", title: t(canModify() ? "operator.title" : "observer.title") },
          t(canModify() ? "operator" : "observer"),
          state.hello.user && make("span", {}, ` · ${state.hello.user}`),
        ),
      preferenceControls(scheduleRender),
      localStorage.getItem("quorate-look") &&
        make(
          "button",
          { type: "button", className: "icon", title: t("log-out"), "aria-label": t("log-out"), onclick: logOut },
          "⏏",
        ),
    ),
  ];
}

function connectionAlert() {
  if (!state.isDisconnected || state.needsLogin) return [];
  const others = (localReport()?.members ?? [])
    .filter((member) => member.node !== state.hello.node && addressOf(member))
    .slice(0, 9); // enough, even in a large cluster
  return make(
    "p",
    {},
    make("b", {}, state.hello ? t("gone", { node: state.hello.node }) : t("gone.nobody")),
    " ",
    t("gone.again"),
    others.length > 0 && [
      " ",
      t("gone.others"),
      others.map((member) => [" ", make("a", { href: addressOf(member) }, t("node", { node: member.node }))]),
    ],
  );
}

async function onLoginSubmit(event) {
  event.preventDefault();
  try {
    loginError = "";
    await logIn({ token: new FormData(event.target).get("token") });
    // A reload discards the data of the previous login, which may have had more permissions.
    if (state.hello) location.reload();
    else followStream();
  } catch {
    loginError = t("login.wrong");
  }
  scheduleRender();
}

/** Return the command that prints a link to this node. */
function loginCommand() {
  const isSecure = location.protocol === "https:";
  const endpoint = `${location.hostname}:${location.port || (isSecure ? 443 : 80)}`;
  const security = isSecure ? ["--ca", "ca.pem", "--token-file", "FILE"] : [];
  return shellCommand("quorate", "console", "--endpoint", endpoint, ...security);
}

function loginForm() {
  return make(
    "form",
    { className: "card login", onsubmit: onLoginSubmit },
    make("h1", {}, t("login")),
    make("p", {}, t(localStorage.getItem("quorate-look") ? "login.ended" : "login.each")),
    make("p", {}, t("login.link")),
    make("pre", { className: "command" }, loginCommand()),
    make(
      "label",
      {},
      t("login.token"),
      make("input", { name: "token", type: "password", required: true, autocomplete: "off" }),
    ),
    loginError && make("p", { className: "bad", role: "alert" }, loginError),
    make("button", { className: "main" }, t("login.enter")),
  );
}

function render() {
  document.title = state.hello ? `${t(`view.${state.view}`)} · ${state.hello.cluster}` : "Quorate";
  update($("top"), header());
  update($("alert"), [connectionAlert(), inFlightNotice()].flat());
  document.body.classList.toggle("gone", state.isDisconnected);
  if (state.needsLogin) update($("main"), loginForm());
  else if (state.hello && localReport())
    update(
      $("main"),
      showWithAge(() => [quorumHeadline(), VIEWS[state.view]()]),
    );
  else update($("main"), make("p", { className: "quiet waiting" }, t("waiting")));
}

function route() {
  const [view, subpath, query] = /^#\/(\w+)\/?([^?]*)(.*)$/.exec(location.hash)?.slice(1) ?? [];
  const previousView = state.view;
  state.view = Object.hasOwn(VIEWS, view) ? view : "cluster";
  state.subpath = subpath ?? "";
  state.choices = new URLSearchParams(query);
  if (view === state.view) state.addresses[view] = location.hash;
  for (const input of $("main").querySelectorAll("input")) if (input.type === "search") input.value = choice("search");
  if (previousView !== state.view) scrollTo(0, 0);
  scheduleRender();
}

ignoreRepeatedInput();
await applyPreferences();
const mismatch = await findClusterMismatch();
const link = LOGIN_LINK.test(location.hash) ? location.hash.slice(1) : "";
// Remove the single-use login link from the browser history, and the cluster ID, which a restore changes.
if (link || location.search) history.replaceState(null, "", location.pathname + (link ? "" : location.hash));
if (mismatch) {
  update($("main"), make("p", { className: "quiet waiting" }, mismatch));
} else {
  setRenderer(render);
  if (link) await logIn({ link }).catch(() => (loginError = t("login.old")));
  // A link that is pasted into this tab changes only the fragment, which does not load the page.
  addEventListener("hashchange", () => (LOGIN_LINK.test(location.hash) ? location.reload() : route()));
  route();
  followStream();
}
