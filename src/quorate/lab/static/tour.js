// The guided first run: a card that suggests one action at a time, and moves on when the reader has done it.

import { $, make, update } from "./base.js";
import { button } from "./panels.js";
import { change, isBusy, linkFields, state } from "./session.js";
import { t } from "./words.js";

const STORAGE_KEY = "quorate-tour-closed";
/** The control that each step refers to, and whether a frame shows that the step is done. */
const STEPS = {
  write: { target: "#actions .main", isDone: (frame) => frame.statistics.writes > 0 },
  play: { target: ".qp-do-play", isDone: (frame) => frame.statistics.commits > 0 },
  message: { target: "#messages", isDone: () => $("menu").matches(":popover-open:has(.qp-content)") },
  crash: { target: "#actions [data-key=crash]", isDone: (frame) => frame.nodes.some((node) => !node.is_up) },
  rules: { target: "#rules", isDone: () => false },
};
const NAMES = Object.keys(STEPS);

let current = localStorage.getItem(STORAGE_KEY) ? NAMES.length : 0;

function goTo(index) {
  current = index;
  if (current === NAMES.length) localStorage.setItem(STORAGE_KEY, "true");
  renderTour();
}

/** Start a new run too, because the writes and crashes of the current one would count as completed steps. */
export function restartTour() {
  change((view) => ({ ...linkFields(view), actions: "", at: "" }));
  goTo(0);
  $("tour").scrollIntoView({ block: "nearest" });
}

export function advanceTour() {
  const { scenario, frames } = state.view;
  if (!scenario && !isBusy()) {
    // A new run has no write whose commit the reader could wait for.
    if (NAMES[current] === "play" && !STEPS.write.isDone(frames[0])) current -= 1;
    else if (STEPS[NAMES[current]]?.isDone(frames[0])) current += 1;
  }
  renderTour();
}

function renderTour() {
  // A scenario has its own captions.
  const name = state.view.scenario ? "" : (NAMES[current] ?? "");
  const target = name ? document.querySelector(STEPS[name].target) : null;
  document.querySelector(".tour-target")?.classList.remove("tour-target");
  target?.classList.add("tour-target");
  $("tour").hidden = !name;
  update(
    $("tour"),
    make("h2", {}, t("tour"), make("span", { className: "quiet" }, ` ${current + 1} / ${NAMES.length}`)),
    button(t("tour.locate"), () => target.scrollIntoView({ block: "center" }), { className: "plain locate" }),
    button(t(name === NAMES.at(-1) ? "tour.done" : "tour.next"), () => goTo(current + 1), { className: "plain" }),
    button("×", () => goTo(NAMES.length), { className: "icon", title: t("tour.close"), "aria-label": t("tour.close") }),
    // The other texts are invisible but keep their space, so that the controls below the card never move.
    make(
      "div",
      { "aria-live": "polite" },
      NAMES.map((each) => make("p", { inert: each !== name }, t(`tour.step.${each}`))),
    ),
  );
}
