// Keeps the link of the run or story in the address bar, and carries over a reload what the address cannot hold.

import { withStorage } from "./preferences.js";

/** The window whose address the reader sees. It is the site's home page if that embeds the laboratory. */
export const host = frameElement?.matches(".laboratory") ? parent : window;
const windows = [...new Set([window, host])];

// Safari allows 100 changes of addresses in 30 seconds, so steps beyond a burst are written late.
const BURST = 30 / windows.length;
const WINDOW_MS = 30_000;
const DELAY_MS = 500 * windows.length;

let timer = null;
let recentChanges = 0;
let delayedLink = null;

/** Return the link in the address that the reader sees. The home page's own anchors have no "=". */
export const currentLink = () => (host.location.hash.includes("=") ? host : window).location.hash.slice(1);

export function setLink(link, { isNewEntry = false, mayDelay = false } = {}) {
  if (isNewEntry && timer) setLink(delayedLink);
  delayedLink = link;
  if (mayDelay && recentChanges >= BURST) {
    timer ??= setTimeout(() => setLink(delayedLink), DELAY_MS);
    return;
  }
  clearTimeout(timer);
  timer = null;
  recentChanges += 1;
  setTimeout(() => (recentChanges -= 1), WINDOW_MS);
  // The home page keeps its history short.
  const method = isNewEntry && host === window ? "pushState" : "replaceState";
  try {
    for (const each of windows) each.history[method](null, "", new URL(`#${link}`, each.location.href));
  } catch {
    timer = setTimeout(() => setLink(delayedLink), DELAY_MS);
  }
}

/** Save `current()` when the reader leaves. Return the value that was saved at this address in this tab, if any. */
export function keepOverReload(name, current) {
  const key = `quorate-${name}`;
  const save = () => sessionStorage.setItem(key, JSON.stringify([host.location.hash, current()]));
  addEventListener("pagehide", () => withStorage(save));
  const [address, value] = withStorage(() => JSON.parse(sessionStorage.getItem(key))) ?? [];
  return address === host.location.hash ? value : undefined;
}
