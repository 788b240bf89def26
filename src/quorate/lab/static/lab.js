// The laboratory's entry point: opens a story or the full controls, draws the latter, and handles their keyboard.

import "./focus.js";
import { followAddress, host, setLink } from "./address.js";
import { $, make, update } from "./base.js";
import {
  button,
  openMessageMenu,
  openNodeMenu,
  panels,
  protocolsOf,
  renderSettings,
  say,
  toggleTimers,
  write,
} from "./panels.js";
import { applyPreferences, preferenceControls } from "./preferences.js";
import { postponed, renderRuntime, startRuntime } from "./runtime.js";
import {
  act,
  back,
  close,
  hasViolation,
  isBusy,
  open,
  pause,
  resume,
  seek,
  start,
  state,
  step,
  togglePlay,
} from "./session.js";
import { closeStory, findMilestone, lastStory, loadStories, openStory, renderStory, storyLink } from "./story.js";
import { isStatic, load } from "./transport.js";
import { duration, language, number, t } from "./words.js";

const COPY_NOTICE_MS = 2500;
const SHORTCUTS = {
  play: ["Space", "K"],
  step: ["←", "→"],
  seek: ["Home", "End"],
  speed: ["-", "+"],
  write: ["W"],
  node: ["1–7"],
  message: ["M"],
  heal: ["H"],
  timers: ["T"],
  copy: ["C"],
  leave: ["Esc"],
  help: ["?"],
};
const KEYS = {
  w: () => write(),
  h: () => act("heal"),
  t: toggleTimers,
  m: () => {
    pause();
    const first = /** @type {HTMLElement} */ (document.querySelector("#messages button"));
    first?.focus();
  },
  c: copyLink,
  "?": () => $("shortcuts").togglePopover(),
  ...Object.fromEntries(
    [..."1234567"].map((key) => [
      key,
      () => runs[0].stage.element.querySelectorAll(".qp-disc")[Number(key) - 1]?.click(),
    ]),
  ),
};

const controls = new globalThis.QuoratePlayer.Controls({ play: togglePlay, step: () => step(), back, seek });
// On a narrow screen, an open transcript would push the panels far from the stage.
const transcript = new globalThis.QuoratePlayer.Transcript({ seek, isOpen: matchMedia("(width > 60rem)").matches });
const lastInputs = new Map();
let runs = [];
let copyLabel = "copy";
let clicked = null;

/**
 * Return whether a part of the page is out of date. Drawing it in every step would disturb open menus and animations.
 */
function hasChanged(part, ...inputs) {
  const last = lastInputs.get(part);
  lastInputs.set(part, inputs);
  return !last || inputs.some((input, index) => input !== last[index]);
}

async function copyLink() {
  const url = new URL(`#${state.view.link}`, location.href).href;
  try {
    await navigator.clipboard.writeText(url);
  } catch {
    return prompt(t("copy"), url);
  }
  const setLabel = (key) => {
    copyLabel = key;
    renderHeader();
  };
  setLabel("copied");
  setTimeout(setLabel, COPY_NOTICE_MS, "copy");
}

function renderHeader() {
  renderRuntime();
  const help = t("shortcuts");
  document.title = `${t("laboratory")} · Quorate`;
  update(
    $("top"),
    make(
      "a",
      { className: "brand", href: isStatic ? "../" : "#", target: "_top" },
      make("img", { src: "-/icon.svg", alt: "" }),
      make("b", {}, "Quorate"),
      make("h1", {}, t("laboratory")),
    ),
    make("span", { className: "tagline quiet" }, t("tagline")),
    make(
      "div",
      { className: "tools" },
      !$("story").hidden && state.catalog && readingLink("lesson", lastStory()),
      state.view && [
        make("a", { id: "to-stories", href: `#${storyLink(lastStory())}` }, t("stories")),
        button(t(copyLabel), copyLink, { id: "copy", "aria-live": "polite" }),
        button("?", null, { className: "icon help", popovertarget: "shortcuts", title: help, "aria-label": help }),
      ],
      preferenceControls(() => {
        renderHeader();
        renderStory();
        render();
      }).slice(0, host === window ? 2 : 1), // The home page has the theme button.
    ),
  );
  const kbd = (key) => make("kbd", {}, key);
  const rows = Object.entries(SHORTCUTS).map(([name, keys]) =>
    make("tr", {}, make("td", {}, keys.map(kbd)), make("td", {}, t(`key.${name}`))),
  );
  update($("shortcuts"), make("h2", {}, help), make("table", {}, rows));
}

function errorNotice({ status, text }) {
  const kind = { 0: "stopped", 400: state.view ? "refused" : "link", 413: "size" }[status] ?? "server";
  return make(
    "div",
    { className: "card" },
    make(
      "p",
      {},
      make("b", { className: "bad" }, t(`error.${kind}`, { status })),
      make("br"),
      status === 0 ? t(isStatic ? "check-connection" : "start-server") : kind !== "size" && say(text),
    ),
    (kind === "stopped" || kind === "server") && button(t("retry"), resume),
    button(t("start-over"), () => navigate(""), { className: "main" }),
  );
}

function statistics({ messages, heartbeats, writes, commits, mean_commit_ms }) {
  const values = {
    messages: number(messages - heartbeats),
    heartbeats: number(heartbeats),
    commits: `${commits} / ${writes}`,
    latency: mean_commit_ms === null ? "–" : duration(mean_commit_ms),
  };
  const item = ([name, value]) =>
    make("div", { title: t(`statistic.${name}.title`) }, make("dt", {}, t(`statistic.${name}`)), make("dd", {}, value));
  return make("dl", {}, Object.entries(values).map(item));
}

/** Return a link to the `lesson` or the `source` of a protocol or scenario. */
const readingLink = (kind, name) =>
  make("a", { href: say(state.catalog.reading[name][kind]), target: "_blank", title: t("new-tab") }, t(kind));

function createRuns(view) {
  runs = view.frames.map((_, run) => {
    const hasCounts = protocolsOf(view)[run]?.counts_votes;
    const onMessage = (message, anchor) => openMessageMenu(message, run, anchor);
    return {
      heading: make("header"),
      stage: new globalThis.QuoratePlayer.Stage(
        view.settings
          ? {
              onNode: openNodeMenu,
              onMessage,
              hasCounts,
              hasTerms: hasCounts && view.frames[run].nodes[0].state.term !== "",
            }
          : { hasLogs: false, hasTimers: false },
      ),
    };
  });
  $("runs").classList.toggle("comparison", runs.length > 1);
  $("runs").replaceChildren(
    ...runs.map(({ heading, stage }) => make("section", { className: "run quorate-player" }, heading, stage.element)),
  );
}

function renderRuns(view, durationMs) {
  // Some protocols do nothing before the first write.
  const conclusion = view.length === 0 && !view.can_step ? t("first-write") : view.conclusion;
  view.frames.forEach((frame, run) => {
    const protocol = protocolsOf(view)[run];
    const isBroken = view.broken || protocol?.rules.some((rule) => view.settings.off.includes(rule.name));
    const title = make(
      "h2",
      {},
      say(state.catalog.titles[view.scenario] ?? protocol.title),
      isBroken && make("span", { className: "bad" }, t("unsafe")),
    );
    const links = [
      readingLink("lesson", view.scenario || protocol.name),
      readingLink("source", protocol?.name ?? view.scenario),
    ];
    const reading = make("div", { className: "reading" }, links);
    update(runs[run].heading, title, reading, frame.statistics && statistics(frame.statistics));
    runs[run].stage.show(frame, { language, durationMs, conclusion, isPlaying: state.isPlaying });
  });
}

function hint(view) {
  if (hasViolation(view)) return "violation";
  if (!view.can_step) return view.scenario ? "end" : "idle";
  return view.at === 0 || !view.settings ? "start" : "click";
}

function render(durationMs = 0) {
  const { view, error, isPlaying } = state;
  update($("error"), error && errorNotice(error));
  Object.assign($("main"), { hidden: !view, ariaBusy: isBusy() });
  if (view || error) closeStory(); // A story stays usable while the full controls load.
  if (hasChanged("header", Boolean(view), $("story").hidden, lastStory())) renderHeader();
  if (!view) return;
  const settings = JSON.stringify([view.settings, view.scenario, view.broken]);
  if (!isBusy() && hasChanged("settings", settings, language, error, postponed)) renderSettings(view);
  if (hasChanged("runs", settings)) createRuns(view);
  controls.show({ language, at: view.at, length: view.length, canStep: view.can_step, isPlaying, isSeeking: isBusy() });
  if (!hasChanged("view", view, language)) return;
  update($("panels"), panels(view));
  update(
    $("footer"),
    make("span", { className: `hint ${hint(view)}` }, t(`hint.${hint(view)}`)),
    make("span", { title: t("digest.title") }, t("digest"), " ", make("code", { id: "digest" }, view.digest)),
  );
  renderRuns(view, durationMs);
  transcript.show(view.transcript, language);
}

/** Scroll to the result of a command. Playback scrolls only to a violation or a conclusion. */
function reveal({ kind, action, isPlayback }) {
  if (host !== window && !document.hasFocus()) return; // The reader is elsewhere on the home page.
  const { frames, transcript, conclusion } = state.view;
  const scrollTo = (element) => element?.scrollIntoView({ block: "nearest" });
  const hasEnding = hasViolation(state.view) || conclusion;
  if (!hasEnding && kind === "open") return scrollTo(runs[0].heading);
  if (!hasEnding && (isPlayback || kind === "change")) return;
  const isLatest = (frame) => say(frame.sentence) === say(transcript.at(-1)?.sentence);
  const run = frames.findIndex(hasViolation(state.view) ? (frame) => frame.violation : isLatest);
  const parts = action?.startsWith("read") ? [".qp-story", ".qp-read"] : [".qp-story"];
  for (const part of parts) scrollTo(runs[Math.max(run, 0)].stage.element.querySelector(part));
}

function route(link) {
  $("menu").hidePopover();
  const milestone = findMilestone(link);
  if (!milestone) return open(link, { isNewEntry: false });
  close();
  openStory(milestone);
  render();
}

/** Open a link at once, so that a second click sees the result. */
function navigate(link, { isNewEntry = true } = {}) {
  setLink(link, { isNewEntry });
  route(link);
}

/** Ignore the rest of a double click if its first click closed a menu or scrolled, and so exposed another control. */
function ignoreStrayClick(event) {
  const control = event.target.closest("a, button, summary, [role=button]");
  // A touch screen also counts quick taps on adjacent controls as a double click, so require less than 10 px.
  const isRepeat = event.detail > 1 && clicked && Math.hypot(event.x - clicked.x, event.y - clicked.y) < 10;
  if (!isRepeat) clicked = { control, x: event.x, y: event.y };
  if (control === clicked.control) return;
  event.preventDefault();
  event.stopPropagation();
}

function followSiteTheme() {
  document.documentElement.dataset.scheme = host.document.body.dataset.mdColorScheme === "slate" ? "dark" : "light";
}

// Without the catalog, a story only lacks the link to its lesson. The full controls load it again.
const loadCatalog = async () => (state.catalog = await load("-/catalog.json").catch(() => null));
await Promise.all([applyPreferences(), loadStories(navigate), loadCatalog()]);
$("controls").append(controls.element);
$("transcript").append(transcript.element);
controls.listen(window, {
  moreKeys: KEYS,
  isReady: () => Boolean(state.view),
  onShortcut: () => $("menu").hidePopover(),
});
followAddress(navigate);
addEventListener("click", ignoreStrayClick, { capture: true });
if (host !== window) {
  new MutationObserver(followSiteTheme).observe(host.document.body, { attributes: true });
  followSiteTheme();
}
if (isStatic) startRuntime();
start({ route, render, reveal, durationMs: (before, after) => controls.durationMs(before, after) });
