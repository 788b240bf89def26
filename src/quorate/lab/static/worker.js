// Runs lab/laboratory.py on Pyodide, for the documentation site. scripts/docs/laboratory.py writes the files that it loads.
//
// The worker reports each phase of loading to runtime.js. It then answers each request with an HTTP status and a body.

const RESPOND = `
import msgspec
from quorate.lab.interactive.actions import InvalidLink
from quorate.lab.laboratory import Laboratory, ViewRequest
from quorate.player.text import to_json

laboratory = Laboratory()

def respond(body):
    try:
        return 200, laboratory.respond(msgspec.json.decode(body, type=ViewRequest)).decode()
    except InvalidLink as error:
        return 400, to_json(error.text).decode()

respond
`;

async function download(name, onBytes = (_) => {}) {
  // Revalidate cached files, so that they all belong to one build of the site.
  const response = await fetch(`runtime/${name}`, { cache: "no-cache" });
  if (!response.ok) throw new Error(`${name}: HTTP ${response.status}`);
  const type = response.headers.get("content-type");
  const expected = { wasm: "application/wasm", mjs: "javascript" }[name.split(".").at(-1)];
  if (expected && !type?.includes(expected)) throw new Error(`${name}: Content-Type ${type} ≠ ${expected}`);
  const reader = response.body.getReader();
  const chunks = [];
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    chunks.push(chunk.value);
    onBytes(chunk.value.length);
  }
  return new Blob(chunks);
}

/** Return the runtime's files by name. Pyodide's own download reports no progress, and hangs if it fails. */
async function downloadRuntime() {
  const sizes = Object.entries(JSON.parse(await (await download("sizes.json")).text()));
  const total = sizes.reduce((sum, [, size]) => sum + size, 0);
  let received = 0;
  const files = sizes.map(async ([name, size]) => {
    const file = await download(name, (count) => {
      received += count;
      postMessage({ phase: "downloading", percent: Math.floor((100 * received) / total) });
    });
    if (file.size !== size) throw new Error(`${name}: ${file.size} / ${size} B`);
    return [name, file];
  });
  return Object.fromEntries(await Promise.all(files));
}

async function start() {
  const files = await downloadRuntime();
  postMessage({ phase: "starting" });
  if (!WebAssembly.validate(await files["pyodide.asm.wasm"].arrayBuffer())) {
    return postMessage({ phase: "failed", reason: "unsupported" });
  }
  // Pyodide finds its files in the HTTP cache.
  const indexURL = new URL("runtime/", import.meta.url).href;
  const { loadPyodide } = await import(`${indexURL}pyodide.mjs`);
  const python = await loadPyodide({ indexURL, packageBaseUrl: indexURL }); // Packages would come from a CDN.
  for (const name of ["msgspec.zip", "quorate.zip"]) python.unpackArchive(await files[name].arrayBuffer(), "zip");
  const respond = python.runPython(RESPOND);
  // An exception reaches the worker's `onerror` in runtime.js, and a retry then starts a new interpreter.
  addEventListener("message", ({ data }) => {
    const result = respond(data);
    const [status, body] = result.toJs();
    result.destroy();
    postMessage({ status, body });
  });
  postMessage({ phase: "ready" });
}

start().catch((error) => postMessage({ phase: "failed", reason: "error", detail: error.message }));
