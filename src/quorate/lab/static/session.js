// Turns the reader's commands into requests to lab/laboratory.py, and keeps the address bar equal to the run's link.
//
// Commands wait in a queue, and each builds its request from the response to the previous one. Fast clicks therefore
// have the same effect as slow ones. If Python or the server is not available, they wait for it in the same order.

import { currentLink, keepOverReload, setLink } from "./address.js";
import { hasFailed, NotReady, postpone } from "./runtime.js";
import { call, load } from "./transport.js";

/**
 * `view` is the server's last `View`. `error` has the `status` and `text` of a failed request; status 0 means no
 * response.
 */
export const state = { catalog: null, view: null, error: null, isPlaying: false };

const queue = [];
/** The commands that could not run yet. They return to the queue before the next command. */
const waiting = [];
let page;
let playTimer = null;
/**
 * Whether an action starts playback, because a new reader expects to see its effect: "always" after a story, otherwise
 * for a "leaderless-write", and "never" once the reader has paused, stepped or rewound.
 */
let autoplay = "leaderless-write";

export const isBusy = () => queue.length > 0;
export const hasViolation = (view) => view.frames.some((frame) => frame.violation);

/**
 * Open the run or story that the reader left or asked for. The page provides `route(link)`, `render(durationMs)`,
 * `reveal(command)` and `durationMs(before, after)`.
 */
export function start(callbacks) {
  page = callbacks;
  const [link, ...actions] = keepOverReload("run", unfinishedRun) ?? [currentLink()];
  if (link) setLink(link);
  page.route(link);
  for (const action of actions) action === "step" ? step() : act(action);
}

/** Return the latest link, which the address may not have yet, and the reader's actions that follow it. */
function unfinishedRun() {
  const commands = [...queue, ...waiting].filter((each) => !each.isCancelled && !each.isPlayback);
  const link = commands[0]?.link ?? state.view?.link ?? location.hash.slice(1);
  const end = commands.findIndex((each, index) => index > 0 && !each.action);
  return [link, ...commands.slice(0, end < 0 ? undefined : end).flatMap((each) => each.action ?? [])];
}

/** Leave the run for a story, and ignore the response to a request that is in flight. */
export function close() {
  postpone(0);
  waiting.length = 0;
  queue.splice(1);
  if (isBusy()) queue[0].isCancelled = true;
  Object.assign(state, { view: null, error: null });
  pause();
  autoplay = "always";
}

/** Show another run. The browser's Back button returns to the current one. */
export function open(link, { isNewEntry = true } = {}) {
  state.isPlaying = false;
  enqueue({ kind: "open", link, isNewEntry, request: () => ({ link }) });
}

/** Show the run whose link has the fields that `fieldsOf(view)` returns. */
export function change(fieldsOf) {
  state.isPlaying = false;
  enqueue({ kind: "change", isNewEntry: true, request: (view) => ({ link: formatLink(fieldsOf(view)) }) });
}

/** Apply an action of a link, or `toggle-timers` or `toggle-partition:NODE`. */
export function act(action) {
  const hasLeader = state.view?.frames[0].nodes.some((node) => node.state.emphasis === "leader");
  const isLeaderlessWrite = action.startsWith("write") && !hasLeader;
  state.isPlaying ||= autoplay === "always" || (autoplay === "leaderless-write" && isLeaderlessWrite);
  enqueue({
    kind: "act",
    action,
    request: (view) => view.settings && !hasViolation(view) && { link: view.link, action: resolveToggle(action, view) },
  });
}

function resolveToggle(action, { timers_held, frames: [{ nodes }] }) {
  const [name, id] = action.split(":");
  if (name === "toggle-timers") return timers_held ? "release-timers" : "hold-timers";
  if (name !== "toggle-partition") return action;
  const isolated = nodes.filter((node) => Boolean(node.side) !== (node.id === Number(id))).map((node) => node.id);
  return isolated.length % nodes.length === 0 ? "heal" : `partition:${isolated.join(":")}`;
}

function stopPlaying() {
  state.isPlaying = false;
  autoplay = "never";
}

export function step({ isPlayback = false } = {}) {
  if (!isPlayback) stopPlaying();
  const action = "step";
  enqueue({ kind: "step", action, isPlayback, request: (view) => view.can_step && { link: view.link, action } });
}

export function back() {
  stopPlaying();
  enqueue({ kind: "back", request: (view) => view.at > 0 && requestAt(view, view.at - 1) });
}

export function seek(at) {
  stopPlaying();
  if (queue.length > 1 && queue.at(-1).kind === "seek") queue.pop(); // only the slider's last position matters
  enqueue({ kind: "seek", request: (view) => requestAt(view, Math.min(at, view.length)) });
}

export function pause() {
  stopPlaying();
  clearTimeout(playTimer);
  page.render();
}

export function togglePlay() {
  if (state.isPlaying) return pause();
  state.isPlaying = true;
  enqueue({
    kind: "play",
    request: (view) => (hasEnded(view) ? requestAt(view, 0) : view.can_step && { link: view.link, action: "step" }),
  });
}

export const linkFields = (view) => Object.fromEntries(new URLSearchParams(view.link));
const requestAt = (view, at) => ({ link: formatLink({ ...linkFields(view), at }) });
/** A run that is merely idle has not ended: playing continues after the next action. */
const hasEnded = (view) => !view.can_step && (view.scenario !== "" || hasViolation(view));

/** Leave colons and commas unescaped, as the server does, so that a link near the length limit stays below it. */
const formatLink = (fields) =>
  String(new URLSearchParams(Object.entries(fields).filter(([, value]) => value !== ""))).replace(
    /%3A|%2C/g,
    decodeURIComponent,
  );

function enqueue(command) {
  // After a failure that may be permanent, waiting actions must not keep the reader from playing or rewinding.
  const isStuck = hasFailed() || state.error?.status > 0;
  if (command.kind === "open" || (isStuck && command.kind !== "act")) waiting.length = 0;
  waiting.push(command);
  resume();
}

export async function resume() {
  clearTimeout(playTimer);
  const wasBusy = isBusy();
  queue.push(...waiting.splice(0));
  if (wasBusy) return;
  page.render();
  let durationMs;
  while (isBusy()) {
    const before = state.view;
    durationMs = await execute(queue[0]);
    const command = queue.shift();
    page.render(durationMs);
    if (state.view && state.view !== before) page.reveal(command);
  }
  if (state.isPlaying && state.view?.can_step && waiting.length === 0)
    playTimer = setTimeout(step, durationMs, { isPlayback: true });
}

/** Update the state, and return how long to show the step, or 0 after a jump. */
async function execute(command) {
  const { kind, isNewEntry, request } = command;
  postpone(0);
  const before = kind === "open" ? null : state.view;
  const body = (before || kind === "open") && request(before);
  if (!body) return 0;
  command.link = body.link;
  // An action only adds to the transcript, except that taking over a scenario renumbers the steps.
  const kept = body.action && !before.scenario ? before.transcript : [];
  body.transcript_from = kept.length > 0 ? before.at + 1 : 0;
  try {
    state.catalog ??= await load("-/catalog.json");
    const view = await call(body, state.catalog);
    if (queue[0].isCancelled) return 0;
    state.view = view;
  } catch (error) {
    if (queue[0].isCancelled) return 0;
    // Later commands assumed that this one would succeed, unless they open another run.
    const failed = [command];
    while (queue.length > 1 && queue[1].kind !== "open") failed.push(...queue.splice(1, 1));
    if (queue.length === 1 && ![400, 413].includes(error.status)) waiting.push(...failed);
    Object.assign(state, { view: before, error: null });
    if (error instanceof NotReady) postpone(waiting.length, resume);
    else Object.assign(state, { isPlaying: false, error: { status: error.status ?? 0, text: error.text } });
    return 0;
  }
  state.view.transcript = [...kept, ...state.view.transcript];
  state.error = null;
  if (hasEnded(state.view) && queue.length === 1) state.isPlaying = false;
  setLink(state.view.link, {
    isNewEntry: isNewEntry || (before?.scenario && !state.view.scenario),
    mayDelay: ["step", "back", "seek"].includes(kind),
  });
  return body.action ? page.durationMs(before.frames, state.view.frames) : 0;
}
