// HTTP client for the node that served this page. The console contacts no other node.
//
// The cookie alone grants no access: each request also carries a key that only this page knows. The event stream uses
// the read-only key, because it is retried continuously while the node is down.

import { parseJson } from "./exact.js";
import { localReport, onStreamEvent, scheduleRender, state } from "./state.js";

const STREAM_TIMEOUT_MS = 4_000; // the node is considered unreachable after this long without data
const READ_TIMEOUT_MS = 20_000;
const RECONNECT_DELAY_MS = 400;

const authHeaders = (permission) =>
  localStorage.getItem(`quorate-${permission}`) ? { "quorate-key": localStorage.getItem(`quorate-${permission}`) } : {};

/**
 * Send a GET, or a POST if `body` is given, and return the JSON response. Throws the node's error message on failure.
 * The error has `isRejection` if the node certainly did not execute the request.
 * @param {string} path
 * @param {{ body?: object, right?: string, isKept?: (path: string[]) => boolean }} [options]
 */
export async function request(path, { body, right: permission = "look", isKept } = {}) {
  const headers = authHeaders(permission);
  /** @type {RequestInit} */
  const options = { headers, cache: "no-store" };
  if (body !== undefined) {
    headers["content-type"] = "application/json";
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  } else options.signal = AbortSignal.timeout(READ_TIMEOUT_MS);
  const response = await fetch(path, options);
  if (response.ok) return isKept ? parseJson(await response.text(), isKept) : response.json();
  const { problem } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(problem ?? response.statusText), { isRejection: response.status < 500 });
}

export async function logIn(credentials) {
  const keys = await request("/-/login", { body: credentials });
  for (const permission of ["look", "change"]) localStorage.setItem(`quorate-${permission}`, keys[permission]);
  state.needsLogin = false;
}

export async function logOut() {
  await request("/-/logout", { body: {} });
  for (const permission of ["look", "change"]) localStorage.removeItem(`quorate-${permission}`);
  location.reload();
}

const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

/** Consume the event stream and reconnect after failures. Returns when the node responds with 401. */
export async function followStream() {
  for (;;) {
    const abort = new AbortController();
    let idleTimer = setTimeout(() => abort.abort(), STREAM_TIMEOUT_MS);
    try {
      const response = await fetch("/-/stream", {
        headers: authHeaders("look"),
        cache: "no-store",
        signal: abort.signal,
      });
      if (response.status === 401) {
        state.needsLogin = true;
        state.isDisconnected = false;
        scheduleRender();
        return;
      }
      if (!response.ok) throw new Error(response.statusText);
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      for (;;) {
        const { value, done } = await reader.read();
        if (done) break;
        clearTimeout(idleTimer);
        idleTimer = setTimeout(() => abort.abort(), STREAM_TIMEOUT_MS);
        const events = (text + value).split("\n\n");
        text = events.pop();
        for (const event of events) {
          const [name, data] = event.split("\n");
          onStreamEvent(name.slice("event: ".length), JSON.parse(data.slice("data: ".length)));
        }
        state.isDisconnected = false;
      }
    } catch (error) {
      if (!(error instanceof TypeError) && error.name !== "AbortError") console.warn(error);
    }
    clearTimeout(idleTimer);
    state.isDisconnected = true;
    scheduleRender();
    await sleep(RECONNECT_DELAY_MS);
  }
}

/**
 * Return the URL of a member's console, or null if it has no admin address.
 * @param {Admin.MemberStatus} member
 */
export function addressOf(member) {
  const [, host, port] = /^(.*):(\d+)$/.exec(member.admin || "") ?? [];
  if (!port) return null;
  const isLocal = ["0.0.0.0", "[::]", "127.0.0.1", "localhost"].includes(host);
  const clusterId = localReport()?.cluster_id ?? "";
  return `${location.protocol}//${isLocal ? location.hostname : host}:${port}/?cluster=${clusterId}`;
}

/** Return a message if a link from `addressOf` has led to another cluster, as it can through a tunnel. */
export async function findClusterMismatch() {
  const clusterId = new URLSearchParams(location.search).get("cluster");
  if (!clusterId) return "";
  const response = await fetch("/-/cluster", { headers: { "quorate-cluster": clusterId } });
  return response.status === 421 ? response.text() : "";
}
