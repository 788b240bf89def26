// Lists classes, their objects and methods, and lets people call them: all from /openapi.json.

import { $, make } from "./base.js";

let token = 0; // the highest of all answers
const who = () => (sessionStorage.token ? { authorization: `Bearer ${sessionStorage.token}` } : {});

async function describe() {
  const answer = await fetch("/openapi.json", { headers: who() });
  if (answer.status !== 401) return answer.json();
  sessionStorage.token = prompt("Enter an access token:") ?? "";
  return sessionStorage.token ? describe() : Promise.reject(new Error("no token"));
}

const api = await describe();

const resolve = (schema) => (schema?.$ref ? api.components.schemas[schema.$ref.split("/").pop()] : (schema ?? {}));

function typeOf(schema) {
  const found = resolve(schema);
  return found.type ?? (found.anyOf ? found.anyOf.map(typeOf).join(" or ") : "JSON");
}

async function ask(method, path, body) {
  const headers = { "quorate-consistency": $("consistency").value, "quorate-token": token, ...who() };
  let shown = `curl localhost:${location.port}${path}`;
  if (method === "DELETE") shown += " -X DELETE";
  if (body !== undefined) {
    headers["content-type"] = "application/json";
    shown += ` -H 'content-type: application/json' -d '${body.replaceAll("'", "'\\''")}'`;
  }
  try {
    const answer = await fetch(path, { method, headers, body });
    token = Math.max(token, answer.headers.get("quorate-token"));
    return { shown, good: answer.ok, level: answer.headers.get("quorate-consistency"), text: (await answer.text()).trim() };
  } catch (error) {
    return { shown, good: false, text: `Request failed: ${error.message}. Is the node running?` };
  }
}

function tell({ shown, good, level, text }) {
  $("last").hidden = false;
  $("request").textContent = shown;
  $("answer").textContent = good ? `${text}   (${level})` : text;
  $("answer").className = good ? "" : "bad";
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

function field(name, schema, isRequired) {
  const found = resolve(schema);
  const input = make("input", { name, required: isRequired, placeholder: typeOf(schema) });
  if (found.default !== undefined) input.value = typeof found.default === "string" ? found.default : JSON.stringify(found.default);
  input.dataset.text = found.type === "string" ? "yes" : "";
  return make("label", {}, name, input);
}

function callForm(title, operation, path, done) {
  const schema = resolve(operation.requestBody?.content["application/json"].schema);
  const form = make("form");
  if (operation.description) form.append(make("p", { textContent: operation.description }));
  if (path.includes("{key}")) form.append(make("label", {}, "key", make("input", { name: "{key}", required: true })));
  for (const [name, its] of Object.entries(schema.properties ?? {})) form.append(field(name, its, schema.required?.includes(name)));
  form.append(make("button", { textContent: title }));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const values = []; // as text: a number may have more digits than JavaScript's
    let where = path;
    for (const input of form.querySelectorAll("input")) {
      if (input.name === "{key}") where = path.replace("{key}", encodeURIComponent(input.value));
      else if (input.value !== "" || input.required) {
        const isText = input.dataset.text || !isJson(input.value); // the server says what it expected
        values.push(`${JSON.stringify(input.name)}:${isText ? JSON.stringify(input.value) : input.value}`);
      }
    }
    tell(await ask("POST", where, `{${values.join(",")}}`));
    await done();
  });
  return form;
}

function objectTable(section, kind) {
  const table = make("table");
  let after = "";
  async function load() {
    const answer = await ask("GET", `/${kind}?limit=20${after}`);
    if (!answer.good) return tell(answer);
    const page = JSON.parse(answer.text);
    const fields = Object.keys(resolve({ $ref: api.paths[`/${kind}/{key}`].get.responses["200"].content["application/json"].schema.$ref }).properties ?? {});
    const rows = page.objects.map(({ key, state }) => {
      const name = make("button", { textContent: key, title: "Use this key in the forms below" });
      name.addEventListener("click", () => section.querySelectorAll('input[name="{key}"]').forEach((input) => (input.value = key)));
      const values = fields.map((field) => make("td", { textContent: typeof state[field] === "string" ? state[field] : JSON.stringify(state[field]) }));
      return make("tr", {}, make("td", {}, name), ...values);
    });
    table.replaceChildren(make("tr", {}, ...["key", ...fields].map((textContent) => make("th", { textContent }))), ...rows);
    more.hidden = !page.next && !after;
    more.textContent = page.next ? "next page" : "first page";
    more.onclick = () => {
      after = page.next ? `&after=${encodeURIComponent(page.objects.at(-1)?.key ?? "")}` : "";
      load();
    };
  }
  const more = make("button", { type: "button", hidden: true });
  section.append(table, more);
  return load;
}

$("title").textContent = document.title = api.info.title;
$("node").textContent = location.host;
const loads = [];
const sections = new Map();
const refresh = () => Promise.all(loads.map((load) => load()));

// A class that disables listing has no list operation, so its first method creates the section.
function sectionOf(kind, operation) {
  if (sections.has(kind)) return sections.get(kind);
  const tag = operation.tags[0];
  const section = make("section", { id: kind }, make("h2", { textContent: tag }));
  const doc = api.components.schemas[tag]?.description;
  if (doc) section.append(make("p", { textContent: doc }));
  $("classes").append(section);
  sections.set(kind, section);
  return section;
}

for (const [path, operations] of Object.entries(api.paths)) {
  const parts = path.split("/").slice(1);
  if (operations.get && parts.length === 1) {
    loads.push(objectTable(sectionOf(parts[0], operations.get), parts[0]));
  } else if (operations.post && parts.length === 3) {
    sectionOf(parts[0], operations.post).append(callForm(parts[2], operations.post, path, refresh));
  } else if (operations.post) {
    if (!$("-transactions")) {
      $("classes").append(make("section", { id: "-transactions" }, make("h2", { textContent: "Transactions" })));
    }
    $("-transactions").append(callForm(parts[0], operations.post, path, refresh));
  }
}
$("consistency").addEventListener("change", refresh);
await refresh();
