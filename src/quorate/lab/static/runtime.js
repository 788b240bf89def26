// Manages the worker that runs Python on the documentation site, and shows its progress or its failure.

import { $, make, update } from "./base.js";
import { t } from "./words.js";

/** How long the worker may be silent in each phase. */
const TIMEOUTS_MS = { downloading: 30_000, starting: 120_000 };

/** @type {{phase: string, percent?: number, reason?: string, detail?: string}} */
let status = null;
let worker = null;
let watchdog = null;
/** The request that awaits the worker's response. The page sends one at a time. */
let pending = null;
/** The number of commands that wait for Python. */
export let postponed = 0;
let onReady = null;

/** Thrown for a request that needs Python, while it is loading or after it has failed. */
export class NotReady extends Error {}

export const isReady = () => status?.phase === "ready";
export const hasFailed = () => status?.phase === "failed";

export function startRuntime() {
  if (!globalThis.WebAssembly || !globalThis.Worker) return setStatus({ phase: "failed", reason: "unsupported" });
  worker = new Worker(new URL("worker.js", import.meta.url), { type: "module" });
  worker.onerror = ({ message }) => setStatus({ phase: "failed", reason: "error", detail: message ?? "worker.js" });
  worker.onmessage = ({ data }) =>
    data.phase ? setStatus(data) : pending.resolve(new Response(data.body, { status: data.status }));
  setStatus({ phase: "downloading", percent: 0 });
}

/** Return the `Response` that the server would give to the JSON of a `ViewRequest`. */
export function askPython(body) {
  return new Promise((resolve, reject) => {
    if (!isReady()) throw new NotReady();
    pending = { resolve, reject };
    worker.postMessage(body);
  });
}

/** Show how many commands wait, and call `resume` once Python is ready. */
export function postpone(count, resume = null) {
  postponed = count;
  onReady = resume;
  renderRuntime();
}

function setStatus(next) {
  status = next;
  clearTimeout(watchdog);
  if (status.phase in TIMEOUTS_MS) {
    watchdog = setTimeout(setStatus, TIMEOUTS_MS[status.phase], { phase: "failed", reason: "stalled" });
  }
  if (status.phase === "failed" && worker) {
    worker.onmessage = null;
    worker.terminate();
    pending?.reject(new NotReady());
  }
  if (isReady()) onReady?.();
  renderRuntime();
}

export function renderRuntime() {
  if (!status) return;
  const { phase, percent, reason, detail } = status;
  const text = t(`runtime.${reason ?? phase}`);
  $("runtime").dataset.phase = phase;
  $("runtime").classList.toggle("awaited", Boolean(postponed));
  const message = (role, ...content) => make("span", { id: `runtime-${role}`, role }, content);
  if (phase === "failed") {
    const fallback = t(postponed > 0 ? "runtime.fallback-awaited" : "runtime.fallback");
    update(
      $("runtime"),
      message("alert", make("b", { className: "bad" }, text), ` ${fallback} `, make("code", {}, detail)),
      make("button", { type: "button", onclick: startRuntime }, t("retry")),
      postponed > 0 && make("a", { href: "#" }, t("stories")),
    );
  } else {
    const value = phase === "downloading" && { value: percent };
    update(
      $("runtime"),
      message("status", text, " ", postponed > 0 && t("runtime.awaited", { count: postponed })),
      isReady()
        ? make("a", { href: "licenses.txt", target: "_blank", title: t("new-tab") }, t("runtime.licenses"))
        : make("progress", { max: 100, ...value, "aria-label": text }),
    );
  }
}
