// Lists object classes, their instances and methods, and lets the user call the methods. Built from /openapi.json.

import { $, make } from "./base.js";

let sessionToken = "0"; // each response's token includes that of its request
const authHeaders = () => (sessionStorage.token ? { authorization: `Bearer ${sessionStorage.token}` } : {});

async function fetchSchema() {
  const response = await fetch("/openapi.json", { headers: authHeaders() });
  if (response.status !== 401) return response.json();
  sessionStorage.token = prompt("Enter an access token:") ?? "";
  return sessionStorage.token ? fetchSchema() : Promise.reject(new Error("no token"));
}

const api = await fetchSchema();

// Only the operations of eventually consistent classes accept the level "quorum".
const acceptsQuorum = (operation) => operation?.parameters?.some(({ schema }) => schema?.enum?.includes("quorum"));
const eventualClasses = new Set(
  Object.entries(api.paths)
    .filter(([, { get, post }]) => acceptsQuorum(get ?? post))
    .map(([path]) => path.split("/")[1]),
);

const resolve = (schema) => (schema?.$ref ? api.components.schemas[schema.$ref.split("/").pop()] : (schema ?? {}));

function typeOf(schema) {
  const resolved = resolve(schema);
  return resolved.type ?? (resolved.anyOf ? resolved.anyOf.map(typeOf).join(" or ") : "JSON");
}

async function request(method, path, body) {
  const isEventual = eventualClasses.has(decodeURIComponent(path.split(/[/?]/)[1]));
  const level = /** @type {HTMLSelectElement} */ ($(isEventual ? "replicas" : "consistency")).value;
  const headers = { "quorate-consistency": level, "quorate-token": sessionToken, ...authHeaders() };
  let curlCommand = path.includes("?")
    ? `curl 'localhost:${location.port}${path}'`
    : `curl localhost:${location.port}${path}`;
  if (method === "DELETE") curlCommand += " -X DELETE";
  if (isEventual && ["quorum", "all"].includes(level)) curlCommand += ` -H 'quorate-consistency: ${level}'`;
  if (body !== undefined) {
    headers["content-type"] = "application/json";
    curlCommand += ` -H 'content-type: application/json' -d '${body.replaceAll("'", "'\\''")}'`;
  }
  try {
    const response = await fetch(path, { method, headers, body });
    sessionToken = response.headers.get("quorate-token") ?? sessionToken;
    return {
      curlCommand,
      ok: response.ok,
      level: response.headers.get("quorate-consistency"),
      text: (await response.text()).trim(),
    };
  } catch (error) {
    return { curlCommand, ok: false, text: `Request failed: ${error.message}. Is the node running?` };
  }
}

function showResponse({ curlCommand, ok, level = "", text }) {
  $("last").hidden = false;
  $("request").textContent = curlCommand;
  $("answer").textContent = ok ? `${text}   (${level})` : text;
  $("answer").className = ok ? "" : "bad";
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
  const resolved = resolve(schema);
  const input = make("input", { name, required: isRequired, placeholder: typeOf(schema) });
  if (resolved.default !== undefined)
    input.value = typeof resolved.default === "string" ? resolved.default : JSON.stringify(resolved.default);
  input.dataset.text = resolved.type === "string" ? "yes" : "";
  return make("label", {}, name, input);
}

function callForm(title, operation, path, onDone) {
  const schema = resolve(operation.requestBody?.content["application/json"].schema);
  const form = make("form");
  if (operation.description) form.append(make("p", { textContent: operation.description }));
  if (path.includes("{key}")) form.append(make("label", {}, "key", make("input", { name: "{key}", required: true })));
  for (const [name, propertySchema] of Object.entries(schema.properties ?? {}))
    form.append(field(name, propertySchema, schema.required?.includes(name)));
  form.append(make("button", { textContent: title }));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const values = []; // JSON text, because a JavaScript number would lose the precision of large integers
    let url = path;
    for (const input of form.querySelectorAll("input")) {
      if (input.name === "{key}") url = path.replace("{key}", encodeURIComponent(input.value));
      else if (input.value !== "" || input.required) {
        const isText = input.dataset.text || !isJson(input.value); // the server validates the type
        values.push(`${JSON.stringify(input.name)}:${isText ? JSON.stringify(input.value) : input.value}`);
      }
    }
    showResponse(await request("POST", url, `{${values.join(",")}}`));
    await onDone();
  });
  return form;
}

// Returns the controls that query a class by its indexed fields. `onQuery` receives the query string.
function queryForm(orders, onQuery) {
  const select = (name, options) =>
    make(
      "select",
      { name, ariaLabel: name },
      ...options.map(([value, textContent]) => make("option", { value, textContent })),
    );
  const operators = Object.entries({
    eq: "=",
    in: "in JSON array",
    gt: ">",
    gte: "≥",
    lt: "<",
    lte: "≤",
    prefix: "starts with",
    null: "is null",
  });
  const conditions = orders
    .filter((name) => name !== "key" && !name.startsWith("-"))
    .map((name) => ({
      name,
      operator: select(`${name} operator`, operators),
      input: make("input", { name: `where ${name}`, ariaLabel: `where ${name}` }),
    }));
  const prefix = make("input", { name: "key prefix" });
  const order = select("order by", [
    ["", "default"],
    ...orders.map((name) => [name, name.replace(/^-(.*)/, "$1, descending")]),
  ]);
  const form = make(
    "form",
    { className: "query" },
    ...conditions.map(({ name, operator, input }) => make("label", {}, name, make("span", {}, operator, " ", input))),
  );
  form.append(
    make("label", {}, "key prefix", prefix),
    make("label", {}, "order by", order),
    make("button", { textContent: "query" }),
  );
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const parameters = conditions.map(({ name, operator, input }) => [
      `${name}.${operator.value}`,
      input.value || (operator.value === "null" ? "true" : ""),
    ]);
    onQuery(
      new URLSearchParams(
        [...parameters, ["prefix", prefix.value], ["order_by", order.value]].filter(([, value]) => value),
      ).toString(),
    );
  });
  return form;
}

function objectTable(section, typeName) {
  const table = make("table", { tabIndex: 0 });
  let firstPath = `/${typeName}?limit=20`;
  let path = firstPath;
  async function load() {
    const requested = path;
    const response = await request("GET", path);
    if (path !== requested) return;
    if (!response.ok) {
      table.replaceChildren(); // the previous rows may not match this query
      return showResponse(response);
    }
    const page = JSON.parse(response.text);
    const fields = Object.keys(
      resolve({ $ref: api.paths[`/${typeName}/{key}`].get.responses["200"].content["application/json"].schema.$ref })
        .properties ?? {},
    );
    const rows = page.objects.map(({ key, state }) => {
      const name = make("button", { textContent: key, title: "Use this key in the forms below" });
      name.addEventListener("click", () => {
        for (const input of section.querySelectorAll('input[name="{key}"]')) input.value = key;
      });
      const values = fields.map((field) =>
        make("td", { textContent: typeof state[field] === "string" ? state[field] : JSON.stringify(state[field]) }),
      );
      return make("tr", {}, make("td", {}, name), ...values);
    });
    table.replaceChildren(
      make("tr", {}, ...["key", ...fields].map((textContent) => make("th", { textContent }))),
      ...rows,
    );
    more.hidden = !page.next && path === firstPath;
    more.textContent = page.next ? "next page" : "first page";
    more.onclick = () => {
      path = page.next ?? firstPath;
      load();
    };
  }
  const more = make("button", { type: "button", hidden: true });
  const orders = api.paths[`/${typeName}`].get.parameters.find(({ name }) => name === "order_by")?.schema.enum ?? [];
  if (orders.length > 2) {
    const onQuery = (query) => {
      path = firstPath = `/${typeName}?limit=20&${query}`;
      $("last").hidden = true;
      load();
    };
    section.append(queryForm(orders, onQuery));
  }
  section.append(table, more);
  return load;
}

$("title").textContent = document.title = api.info.title;
$("node").textContent = location.host;
const loads = [];
const sections = new Map();
const refresh = () => Promise.all(loads.map((load) => load()));

// A class that disables listing has no list operation, so its first method creates the section.
function sectionOf(typeName, operation) {
  if (sections.has(typeName)) return sections.get(typeName);
  const tag = operation.tags[0];
  const section = make("section", { id: typeName }, make("h2", { textContent: tag }));
  const doc = api.components.schemas[tag]?.description;
  if (doc) section.append(make("p", { textContent: doc }));
  $("classes").append(section);
  sections.set(typeName, section);
  return section;
}

for (const [path, operations] of Object.entries(api.paths)) {
  const parts = path.split("/").slice(1);
  if (parts[0] === "-") continue; // the routes for tasks and counts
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
$("eventual").hidden = !eventualClasses.size;
for (const id of ["consistency", "replicas"]) $(id).addEventListener("change", refresh);
await refresh();
