// The console: a header, what is wrong, and one of four views.  Everything is drawn anew from `state` when it changes.

import { $, make, update } from "./base.js";
import { showCluster } from "./cluster.js";
import { showData } from "./data.js";
import { showLocks } from "./locks.js";
import { addressOf, follow, logIn, logOut } from "./node.js";
import { showSessions } from "./sessions.js";
import { changed, mayChange, own, renderWith, state } from "./state.js";
import { LANGUAGES, language, preferred, speak, t } from "./words.js";

const VIEWS = { cluster: showCluster, data: showData, locks: showLocks, sessions: showSessions };
const LINK = /^#[\w-]{40}$/;
const SCHEMES = ["auto", "light", "dark"];

let problem = "";

function setScheme(scheme) {
  localStorage.setItem("quorate-scheme", scheme);
  if (scheme === "auto") delete document.documentElement.dataset.scheme;
  else document.documentElement.dataset.scheme = scheme;
  changed();
}

function header() {
  const scheme = localStorage.getItem("quorate-scheme") ?? "auto";
  const next = SCHEMES[(SCHEMES.indexOf(scheme) + 1) % SCHEMES.length];
  return [
    make("a", { className: "brand", href: "#/cluster" }, make("img", { src: "/-/icon.svg", alt: "" }), make("b", {}, "Quorate"), make("span", { className: "quiet" }, state.hello?.cluster ?? "")),
    make(
      "nav",
      {},
      Object.keys(VIEWS).map((view) => make("a", { href: `#/${view}`, "aria-current": view === state.view ? "page" : null }, t(`view.${view}`))),
    ),
    make(
      "div",
      { className: "tools" },
      state.hello && make("span", { className: "who", title: t(mayChange() ? "operator.title" : "observer.title") }, t(mayChange() ? "operator" : "observer"), state.hello.user && make("span", {}, ` · ${state.hello.user}`)),
      make(
        "select",
        { "aria-label": t("language"), onchange: async (event) => (localStorage.setItem("quorate-language", event.target.value), await speak(event.target.value), changed()) },
        Object.entries(LANGUAGES).map(([key, name]) => make("option", { value: key, selected: key === language }, name)),
      ),
      make("button", { type: "button", className: "icon", title: t("scheme", { scheme: t(`scheme.${scheme}`) }), "aria-label": t("scheme", { scheme: t(`scheme.${scheme}`) }), onclick: () => setScheme(next) }, { auto: "◐", light: "☀", dark: "☾" }[scheme]),
      localStorage.getItem("quorate-look") && make("button", { type: "button", className: "icon", title: t("log-out"), "aria-label": t("log-out"), onclick: logOut }, "⏏"),
    ),
  ];
}

function alert() {
  if (!state.isGone || state.isUnknown) return [];
  const others = (own()?.members ?? []).filter((member) => member.node !== state.hello.node && addressOf(member));
  return make(
    "p",
    {},
    make("b", {}, state.hello ? t("gone", { node: state.hello.node }) : t("gone.nobody")),
    " ",
    t("gone.again"),
    others.length > 0 && [" ", t("gone.others"), others.map((member) => [" ", make("a", { href: addressOf(member) }, t("node", { node: member.node }))])],
  );
}

async function enter(event) {
  event.preventDefault();
  try {
    problem = "";
    await logIn({ token: new FormData(event.target).get("token") });
    follow();
  } catch (error) {
    problem = t("login.wrong");
  }
  changed();
}

function login() {
  return make(
    "form",
    { className: "card login", onsubmit: enter },
    make("h1", {}, t("login")),
    make("p", {}, t("login.link")),
    make("pre", { className: "command" }, "quorate console"),
    make("label", {}, t("login.token"), make("input", { name: "token", type: "password", required: true, autocomplete: "off" })),
    problem && make("p", { className: "bad", role: "alert" }, problem),
    make("button", { className: "main" }, t("login.enter")),
  );
}

function render() {
  document.title = state.hello ? `${t(`view.${state.view}`)} · ${state.hello.cluster}` : "Quorate";
  update($("top"), header());
  update($("alert"), alert());
  document.body.classList.toggle("gone", state.isGone);
  if (state.isUnknown) update($("main"), login());
  else if (state.hello && own()) update($("main"), VIEWS[state.view]());
  else update($("main"), make("p", { className: "quiet waiting" }, t("waiting")));
}

function route() {
  const [view, rest] = /^#\/(\w+)\/?(.*)$/.exec(location.hash)?.slice(1) ?? [];
  const before = state.view;
  state.view = view in VIEWS ? view : "cluster";
  state.rest = rest ?? "";
  if (before !== state.view) scrollTo(0, 0);
  changed();
}

setScheme(localStorage.getItem("quorate-scheme") ?? "auto");
await speak(preferred());
renderWith(render);
if (LINK.test(location.hash)) {
  const link = location.hash.slice(1);
  history.replaceState(null, "", location.pathname); // it is of no use any more, and nobody should find it
  await logIn({ link }).catch(() => (problem = t("login.old")));
}
addEventListener("hashchange", route);
route();
follow();
