// Turns the reader's commands into requests to lab/laboratory.py, and keeps the address bar equal to the run's link.
//
// Commands wait in a queue, and each builds its request from the response to the previous one. Fast clicks therefore
// have the same effect as slow ones.

import { NotReady, postpone } from "./runtime.js";
import { call, load } from "./transport.js";

// Safari allows 100 changes of the address in 30 seconds, so those beyond a burst are delayed.
const ADDRESS_BURST = 30;
const ADDRESS_WINDOW_MS = 30_000;
const ADDRESS_DELAY_MS = 500;

/**
 * `view` is the server's last `View`. `error` has the `status` and `text` of a failed request; status 0 means no
 * response.
 */
export const state = { catalog: null, view: null, error: null, isPlaying: false };

const queue = [];
let page;
let playTimer = null;
let addressTimer = null;
let recentAddressChanges = 0;
/**
 * Whether an action starts playback, because a new reader expects to see its effect: "always" after a story, otherwise
 * for a "leaderless-write", and "never" once the reader has paused, stepped or rewound.
 */
let autoplay = "leaderless-write";

export const isBusy = () => queue.length > 0;
export const hasViolation = (view) => view.frames.some((frame) => frame.violation);

/** The page provides `render(durationMs)` and `durationMs(before, after)`. */
export function start(callbacks) {
  page = callbacks;
}

/** Leave the run for a story, and ignore the response to a request that is in flight. */
export function close() {
  postpone(null);
  cancelAddressChange();
  queue.splice(1);
  if (isBusy()) queue[0].isCancelled = true;
  Object.assign(state, { view: null, error: null });
  pause();
  autoplay = "always";
}

/** Show another run. The browser's Back button returns to the current one. */
export function open(link, { isNewEntry = true } = {}) {
  if (!isNewEntry) cancelAddressChange();
  state.isPlaying = false;
  enqueue({ kind: "open", isNewEntry, request: () => ({ link }) });
}

/** Show the run whose link has the fields that `fieldsOf(view)` returns. */
export function change(fieldsOf) {
  state.isPlaying = false;
  enqueue({ kind: "change", isNewEntry: true, request: (view) => ({ link: formatLink(fieldsOf(view)) }) });
}

/** Apply an action, which is a string or a function of the view, and call `onShown` once its result is drawn. */
export function act(action, onShown) {
  const hasLeader = state.view?.frames[0].nodes.some((node) => node.state.emphasis === "leader");
  const isLeaderlessWrite = typeof action === "string" && action.startsWith("write") && !hasLeader;
  state.isPlaying ||= autoplay === "always" || (autoplay === "leaderless-write" && isLeaderlessWrite);
  enqueue({
    kind: "act",
    onShown,
    request: (view) =>
      view.settings &&
      !hasViolation(view) && { link: view.link, action: typeof action === "string" ? action : action(view) },
  });
}

function stopPlaying() {
  state.isPlaying = false;
  autoplay = "never";
}

export function step({ keepsPlaying = false } = {}) {
  if (!keepsPlaying) stopPlaying();
  enqueue({ kind: "step", request: (view) => view.can_step && { link: view.link, action: "step" } });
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

async function enqueue(command) {
  clearTimeout(playTimer);
  if (queue.push(command) > 1) return;
  page.render();
  let durationMs;
  while (isBusy()) {
    durationMs = await execute(queue[0]);
    const { onShown } = queue.shift();
    page.render(durationMs);
    onShown?.();
  }
  if (state.isPlaying && state.view?.can_step) playTimer = setTimeout(step, durationMs, { keepsPlaying: true });
}

/** Update the state, and return how long to show the step, or 0 after a jump. */
async function execute({ kind, isNewEntry, request, onShown }) {
  postpone(null);
  const before = kind === "open" ? null : state.view;
  const body = (before || kind === "open") && request(before);
  if (!body) return 0;
  if (isNewEntry && addressTimer) replaceAddress();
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
    // The waiting commands assumed that this one would succeed, unless they open another run.
    while (queue.length > 1 && queue[1].kind !== "open") queue.splice(1, 1);
    const retry = () => enqueue({ kind, isNewEntry, request, onShown });
    Object.assign(state, { view: before, isPlaying: false, error: null });
    if (error instanceof NotReady) postpone(retry);
    else state.error = { status: error.status ?? 0, text: error.message, retry };
    return 0;
  }
  state.view.transcript = [...kept, ...state.view.transcript];
  state.error = null;
  if (hasEnded(state.view) && queue.length === 1) state.isPlaying = false;
  if (isNewEntry || (before?.scenario && !state.view.scenario)) history.pushState(null, "", `#${state.view.link}`);
  else if (recentAddressChanges < ADDRESS_BURST) replaceAddress();
  else addressTimer ??= setTimeout(replaceAddress, ADDRESS_DELAY_MS);
  return body.action ? page.durationMs(before.frames, state.view.frames) : 0;
}

function cancelAddressChange() {
  clearTimeout(addressTimer);
  addressTimer = null;
}

function replaceAddress() {
  cancelAddressChange();
  if (!state.view) return;
  history.replaceState(null, "", `#${state.view.link}`);
  recentAddressChanges += 1;
  setTimeout(() => (recentAddressChanges -= 1), ADDRESS_WINDOW_MS);
}
