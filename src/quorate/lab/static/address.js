// Keeps the link of the run or story in the address bar, and carries over a reload what the address cannot hold.

import { withStorage } from "./preferences.js";

/** The window whose address the reader sees. It is the site's home page if that embeds the laboratory. */
export const host = frameElement?.matches(".laboratory") ? parent : window;
const windows = [...new Set([host, window])];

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
  try {
    for (const each of windows) {
      const method = isNewEntry && each === host ? "pushState" : "replaceState";
      each.history[method](null, "", new URL(`#${link}`, each.location.href));
    }
  } catch {
    timer = setTimeout(() => setLink(delayedLink), DELAY_MS);
  }
}

/** Call `navigate` when the reader follows a link, edits the address, or goes back or forward. */
export function followAddress(navigate) {
  // The event is queued, so a step of the previous run may have replaced the address meanwhile.
  host.addEventListener("hashchange", ({ newURL }) => {
    const link = new URL(newURL).hash.slice(1);
    if (host === window || link === "" || link.includes("=")) navigate(link, { isNewEntry: false });
  });
  // A link must not add a history entry to a frame, because a browser mixes those up after a reload.
  addEventListener("click", (event) => {
    const link = /** @type {Element} */ (event.target).closest("a[href^='#']")?.getAttribute("href").slice(1);
    if (host === window || link === undefined || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    navigate(link, { isNewEntry: link !== currentLink() });
  });
}

/** Save `current()` when the reader leaves. Return what this tab saved at this address, or just before a reload. */
export function keepOverReload(name, current) {
  const key = `quorate-${name}`;
  const save = () => sessionStorage.setItem(key, JSON.stringify([host.location.hash, current()]));
  addEventListener("pagehide", () => withStorage(save));
  const [address, value] = withStorage(() => JSON.parse(sessionStorage.getItem(key))) ?? [];
  const [navigation] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType("navigation"));
  return address === host.location.hash || navigation?.type === "reload" ? value : undefined;
}
