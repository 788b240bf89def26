// The first screen: plays the stories of lab/stories.py from their JSON files, so it needs no Python.

import { host, keepOverReload } from "./address.js";
import { $, make, update } from "./base.js";
import { button, say } from "./panels.js";
import { language, t } from "./words.js";

const NAMES = ["raft", "paxos", "zab", "two-phase-commit"];
const MAX_ANIMATION_MS = 4000;
const LONG_STEP_MS = 600;
const SHORT_STEP_MS = 120;
/** A step that takes this much simulated time moves messages across the picture. */
const LONG_STEP_SIMULATED_MS = 5;

const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");
const stories = new Map();
const stage = new globalThis.QuoratePlayer.Stage({ isSimple: true, hasLogs: false, hasDetails: false });
/** The last milestone that the reader saw in each story, counted from 1, and the name of the last story. */
const visited = keepOverReload("stories", () => visited) ?? { last: NAMES[0] };
let position = { name: NAMES[0], at: 1 };
let frameIndex = 0;
let timer = null;
let navigate;

const milestones = () => stories.get(position.name);
const milestone = () => milestones()[position.at - 1];
const nextName = () => NAMES[(NAMES.indexOf(position.name) + 1) % NAMES.length];
export const lastStory = () => visited.last;
export const storyLink = (name, at = visited[name] ?? 1) => `story=${name}&at=${at}`;

/** Load all stories, so that no click has to wait. `onNavigate` receives the link that the reader asks for. */
export async function loadStories(onNavigate) {
  navigate = onNavigate;
  addEventListener("keydown", onKey);
  // If a file fails to load, its links open in the full controls, which explain network errors.
  await Promise.allSettled(
    NAMES.map(async (name) => stories.set(name, await (await fetch(`-/story.${name}.json`)).json())),
  );
}

/** Return the position that a link names, or null if it is not a valid link to a story. */
export function findMilestone(link) {
  const { story: name, at = "1", ...others } = Object.fromEntries(new URLSearchParams(link || `story=${NAMES[0]}`));
  return Object.keys(others).length === 0 && stories.get(name)?.[Number(at) - 1] ? { name, at: Number(at) } : null;
}

/** Show a milestone's text at once, and animate the steps that lead to it unless the reader is going back. */
export function openStory(target) {
  const isBack = target.name === position.name && target.at < position.at;
  position = target;
  Object.assign(visited, { last: target.name, [target.name]: target.at });
  clearTimeout(timer);
  const { frames } = milestone();
  frameIndex = isBack || reducedMotion.matches ? frames.length - 1 : 0;
  $("story").hidden = false;
  if (!stage.element.isConnected) $("story-picture").prepend(stage.element);
  renderStory();
  const durationsMs = frames.slice(1).map((frame, index) => {
    const isLong = index === 0 || frame.time_ms - frames[index].time_ms >= LONG_STEP_SIMULATED_MS;
    return isLong ? LONG_STEP_MS : SHORT_STEP_MS;
  });
  const scale = Math.min(1, MAX_ANIMATION_MS / durationsMs.reduce((sum, each) => sum + each));
  const advance = () => {
    if (frameIndex === frames.length - 1) return;
    const durationMs = scale * durationsMs[frameIndex++];
    drawFrame(durationMs);
    timer = setTimeout(advance, durationMs);
  };
  advance();
}

export function closeStory() {
  clearTimeout(timer);
  stage.element.remove();
  $("story").hidden = true;
}

function goTo(at) {
  const isNewEntry = host === window; // The home page keeps its history short.
  if (at !== position.at && milestones()[at - 1]) navigate(storyLink(position.name, at), { isNewEntry });
}

const back = () => goTo(position.at - 1);
const next = () => (position.at < milestones().length ? goTo(position.at + 1) : navigate(`story=${nextName()}`));

function onKey(event) {
  const { key, target } = event;
  if ($("story").hidden || event.ctrlKey || event.metaKey || event.altKey) return;
  if (key === " " && target.matches("button, select")) return;
  const forward = () => goTo(position.at + 1);
  const handler = {
    ArrowRight: forward,
    " ": forward,
    ArrowLeft: back,
    Home: () => goTo(1),
    End: () => goTo(milestones().length),
  }[key];
  if (!handler) return;
  event.preventDefault();
  handler();
}

function drawFrame(durationMs) {
  const { frames, narration } = milestone();
  const hasArrived = frameIndex === frames.length - 1;
  $("story-picture").ariaBusy = String(!hasArrived);
  stage.show(frames[frameIndex], { language, durationMs, callout: hasArrived ? narration.callout : null });
}

export function renderStory() {
  if ($("story").hidden) return;
  const { name, at } = position;
  const { narration, link } = milestone();
  const count = milestones().length;
  $("story-tabs").ariaLabel = t("stories");
  update(
    $("story-tabs"),
    NAMES.map((each) =>
      make("a", { href: `#${storyLink(each)}`, "aria-current": each === name && "page" }, t(`story.${each}`)),
    ),
  );
  update(
    $("story-text"),
    make(
      "div",
      { className: "milestones" },
      milestones().map((_, index) => make("i", { className: index < at ? "reached" : "" })),
      make("span", {}, `${at} / ${count}`),
    ),
    make("h2", {}, say(narration.title)),
    make("p", {}, say(narration.text)),
  );
  update(
    $("story-buttons"),
    button(t("story.back"), back, { "aria-disabled": String(at === 1) }),
    button(t(at < count ? "story.next" : "story.next-story"), next, { id: "next", className: "main" }),
    make("a", { href: `#${link}`, className: at < count ? "" : "offered" }, t("story.controls")),
    make("p", { className: "quiet" }, t(at < count ? "story.hint" : "story.end", { name: t(`story.${nextName()}`) })),
  );
  update(
    $("story-legend"),
    ["volatile", "durable", "committed"].map((state) =>
      make("span", {}, make("i", { className: `qp-entry qp-${state}` }), t(`story.${state}`)),
    ),
  );
  drawFrame(0);
}
