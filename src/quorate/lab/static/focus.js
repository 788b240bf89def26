// Moves the keyboard focus to a nearby control when the focused one is removed, hidden or disabled.

const all = (selector) => /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);
const isUsable = (control) => control.checkVisibility() && !control.matches(":disabled");

let focused = null;
let messageIndex = -1;

addEventListener("focusin", ({ target }) => {
  focused = target;
  messageIndex = all("#messages button").indexOf(focused);
});

new MutationObserver(() => {
  if (!focused || !document.hasFocus() || isUsable(focused)) return;
  const nextMessage = all("#messages button")
    .slice(0, messageIndex + 1)
    .slice(-1);
  [...nextMessage, ...all("#error button, #next, .qp-do-play")].find(isUsable)?.focus({ preventScroll: true });
}).observe(document.body, { subtree: true, childList: true, attributeFilter: ["hidden", "disabled"] });
