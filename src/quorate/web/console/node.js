// Talks to the node that the page comes from, and to no other.
//
// The cookie alone is worth nothing: each request has a key beside it, which only this page knows.  The stream has the
// one with which somebody may only look, since it is asked for again and again while the node is down.

import { hear, state, changed } from "./state.js";

const SILENCE_MS = 4_000; // a node that says nothing for so long has gone
const AGAIN_MS = 400;

const keyFor = (right) => (localStorage.getItem(`quorate-${right}`) ? { "quorate-key": localStorage.getItem(`quorate-${right}`) } : {});

/** GET, or POST with a body.  The answer's JSON; raises Error with what the node says is wrong. */
export async function ask(path, { body, right = "look" } = {}) {
  const headers = keyFor(right);
  const options = { headers, cache: "no-store" };
  if (body !== undefined) {
    headers["content-type"] = "application/json";
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  }
  const answer = await fetch(path, options);
  const told = await answer.json();
  if (!answer.ok) throw new Error(told.problem ?? answer.statusText);
  return told;
}

export async function logIn(credentials) {
  const keys = await ask("/-/login", { body: credentials });
  for (const right of ["look", "change"]) localStorage.setItem(`quorate-${right}`, keys[right]);
  state.isUnknown = false;
}

export async function logOut() {
  await ask("/-/logout", { body: {} });
  for (const right of ["look", "change"]) localStorage.removeItem(`quorate-${right}`);
  location.reload();
}

const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** The stream of changes, again and again, until the node does not know who asks. */
export async function follow() {
  for (;;) {
    const abort = new AbortController();
    let silence = setTimeout(() => abort.abort(), SILENCE_MS);
    try {
      const answer = await fetch("/-/stream", { headers: keyFor("look"), cache: "no-store", signal: abort.signal });
      if (answer.status === 401) {
        state.isUnknown = true;
        state.isGone = false;
        changed();
        return;
      }
      if (!answer.ok) throw new Error(answer.statusText);
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      for (;;) {
        const { value, done } = await reader.read();
        if (done) break;
        clearTimeout(silence);
        silence = setTimeout(() => abort.abort(), SILENCE_MS);
        const events = (text + value).split("\n\n");
        text = events.pop();
        for (const event of events) {
          const [name, data] = event.split("\n");
          hear(name.slice("event: ".length), JSON.parse(data.slice("data: ".length)));
        }
        state.isGone = false;
      }
    } catch (error) {
      if (!(error instanceof TypeError) && error.name !== "AbortError") console.warn(error);
    }
    clearTimeout(silence);
    state.isGone = true;
    changed();
    await pause(AGAIN_MS);
  }
}

/** Where a browser finds the console of another node. */
export function addressOf(member) {
  const [, host, port] = /^(.*):(\d+)$/.exec(member.admin || "") ?? [];
  if (!port) return null;
  const isHere = ["0.0.0.0", "[::]", "127.0.0.1", "localhost"].includes(host);
  return `${location.protocol}//${isHere ? location.hostname : host}:${port}/`;
}

/** Opens it, and logs in there. */
export async function openConsole(address) {
  const page = window.open("about:blank");
  const { link } = await ask("/-/link", { right: "change" }).catch(() => ({ link: "" }));
  page.location.href = link ? `${address}#${link}` : address;
}
