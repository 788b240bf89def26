// Gets the page's data: from the server of `quorate lab`, or on the documentation site from files and from a worker.

import { askPython, isReady } from "./runtime.js";
import { t } from "./words.js";

const FILE_TIMEOUT_MS = 30_000;

/** Whether this page is the export of scripts/docs/laboratory.py, which has no server. */
export const isStatic = "static" in document.body.dataset;

const scenarioViews = new Map();

/** Return one of the page's JSON files. An error has a `status` and a `text`, if there was a response. */
export const load = async (path) => parse(await fetch(path, { signal: AbortSignal.timeout(FILE_TIMEOUT_MS) }));

/** Return the `View` for a `ViewRequest`. Fails like `load`, or with `NotReady`. */
export async function call(request, catalog) {
  const body = JSON.stringify(request);
  if (isStatic) return (await precomputedView(request, catalog)) ?? parse(await askPython(body));
  return parse(await fetch("-/view", { method: "POST", headers: { "content-type": "application/json" }, body }));
}

async function parse(response) {
  if (response.ok) return response.json();
  // The reason for a 400 is a `Text`. Other errors have English bodies, so the page explains their status instead.
  const text = response.status === 400 ? await response.json().catch(() => response.url) : response.url;
  throw Object.assign(new Error(), { status: response.status, text });
}

/** Return a scenario's view from the site's build, or null if the request is one for Python. */
async function precomputedView({ link, action = "", transcript_from }, catalog) {
  const fields = new URLSearchParams(link.split("#").at(-1)); // Python also accepts a whole URL.
  const { scenario, broken = "0", at = "0", ...others } = Object.fromEntries(fields);
  if (!Object.hasOwn(catalog.scenarios, scenario)) return null;
  const path = `-/scenarios/${scenario}-${Number(broken === "1")}.json`;
  if (!scenarioViews.has(path)) scenarioViews.set(path, await load(path));
  const views = scenarioViews.get(path);
  const isValid =
    /^[01]$/.test(broken) && /^\d+$/.test(at) && Number(at) < views.length && Object.keys(others).length === 0;
  const isPlayback = isValid && ["", "step"].includes(action);
  // A scenario without settings is a recording, whose modules the worker does not have.
  if (views[0].settings && (isReady() || !isPlayback)) return null;
  if (!isPlayback)
    throw Object.assign(new Error(), { status: 400, text: t("recording-link", { last: views.length - 1 }) });
  const shown = views.slice(0, Number(at) + (action ? 2 : 1));
  return { ...shown.at(-1), transcript: shown.slice(transcript_from).flatMap((view) => view.transcript) };
}
