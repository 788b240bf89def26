// Time series charts.

import { draw, make } from "./base.js";
import { scheduleRender } from "./state.js";
import { time, timeOfDay } from "./words.js";

const [WIDTH, HEIGHT] = [600, 120];
const TICK_STEPS_MS = [15_000, 30_000, 60_000];
const MAX_TICKS = 5; // more labels would overlap on a phone
const TICK_MARGIN = 0.04; // the fraction of the axis at each end where a label would stick out of the card
const hovered = { plot: "", fraction: 0 };

function roundUp(value) {
  const step = 10 ** Math.floor(Math.log10(value || 1));
  return [1, 2, 3, 5, 8, 10].find((factor) => factor * step >= value) * step;
}

/** Return the round times at which the time axis has a label. */
function ticksOf(from, to) {
  const step = TICK_STEPS_MS.find((ms) => ms * MAX_TICKS >= to - from) ?? TICK_STEPS_MS.at(-1);
  const margin = (to - from) * TICK_MARGIN;
  const ticks = [];
  for (let at = Math.ceil((from + margin) / step) * step; at <= to - margin; at += step) ticks.push(at);
  return ticks;
}

/** Return the SVG path of a series. The line is interrupted where samples are more than `gap` ms apart. */
function pathOf(points, x, y, gap) {
  let path = "";
  let last = -Infinity;
  for (const [at, value] of points) {
    path += `${at - last > gap ? "M" : "L"}${x(at).toFixed(1)} ${y(value).toFixed(1)}`;
    last = at;
  }
  return path;
}

/** Render a line chart. `lines` is [{ name, className, points: [[ms, value], ...] }], and `show` formats a value. */
export function plot(id, title, lines, { from, to, show, least = 1 }) {
  const yMax = roundUp(Math.max(least, ...lines.flatMap((line) => line.points.map(([, value]) => value))));
  const x = (at) => ((at - from) / (to - from)) * WIDTH;
  const y = (value) => HEIGHT - (value / yMax) * (HEIGHT - 4) - 1;
  const ticks = ticksOf(from, to);
  const isHovered = hovered.plot === id;
  const at = isHovered ? from + hovered.fraction * (to - from) : to;
  const nearest = (points) =>
    points.reduce(
      (best, point) => (Math.abs(point[0] - at) < Math.abs((best?.[0] ?? Infinity) - at) ? point : best),
      null,
    );
  const svg = draw(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    [0.5, 1].map((fraction) =>
      draw("line", { class: "grid", x1: 0, x2: WIDTH, y1: y(yMax * fraction), y2: y(yMax * fraction) }),
    ),
    ticks.map((tick) => draw("line", { class: "grid", x1: x(tick), x2: x(tick), y1: y(yMax), y2: HEIGHT + 4 })),
    draw("line", { class: "axis", x1: 0, x2: WIDTH, y1: HEIGHT - 0.5, y2: HEIGHT - 0.5 }),
    lines.map((line) => draw("path", { class: line.className, d: pathOf(line.points, x, y, 16_000) })),
    isHovered && draw("line", { class: "cursor", x1: x(at), x2: x(at), y1: 0, y2: HEIGHT }),
  );
  const onPointerMove = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    Object.assign(hovered, { plot: id, fraction: Math.min(Math.max((event.clientX - box.left) / box.width, 0), 1) });
    scheduleRender();
  };
  return make(
    "figure",
    { className: "card plot", "data-key": id },
    make(
      "figcaption",
      {},
      make("h2", {}, title),
      lines.map((line) => {
        const value = nearest(line.points);
        return make(
          "span",
          { className: `legend ${line.className}` },
          make("i", {}),
          line.name,
          " ",
          make("b", {}, value ? show(value[1]) : "–"),
        );
      }),
      isHovered && make("time", { className: "quiet" }, time(at)),
    ),
    make(
      "div",
      {
        className: "area",
        onpointermove: onPointerMove,
        onpointerleave: () => {
          hovered.plot = "";
          scheduleRender();
        },
      },
      svg,
      make("span", { className: "most quiet" }, show(yMax)),
    ),
    make(
      "div",
      { className: "time-axis quiet" },
      ticks.map((tick) => make("time", { style: `left: ${(x(tick) / WIDTH) * 100}%` }, timeOfDay(tick))),
    ),
  );
}

/** Render a small chart without axes or labels. */
export function sparkline(points, from, to) {
  const yMax = Math.max(1, ...points.map(([, value]) => value));
  const path = pathOf(
    points,
    (at) => ((at - from) / (to - from)) * 100,
    (value) => 23 - (value / yMax) * 21,
    16_000,
  );
  return draw(
    "svg",
    { class: "spark", viewBox: "0 0 100 24", preserveAspectRatio: "none", "aria-hidden": "true" },
    draw("path", { d: path }),
  );
}
