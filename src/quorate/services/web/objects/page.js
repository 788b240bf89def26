// Lists object classes, their instances and methods, and lets the user call the methods. Built from /openapi.json.

import { $, ignoreRepeatedInput, make, update } from "./base.js";
import { isJson, parseJson, shellCommand } from "./exact.js";

const REFRESH_PAUSE_MS = 2_000;
const TIMEOUT_MS = 30_000;
const address = new URLSearchParams(location.hash.slice(1)); // the consistency levels, and the query of each class

function setInAddress(name, value) {
  address.set(name, value);
  history.replaceState(null, "", `#${address}`);
}

let sessionToken = "0"; // each response's token includes that of its request
const authHeaders = () => (sessionStorage.token ? { authorization: `Bearer ${sessionStorage.token}` } : {});

async function fetchSchema() {
  const response = await fetch("/openapi.json", { headers: authHeaders() });
  const isDefault = (path) => path.at(-3) === "properties" && path.at(-1) === "default";
  if (response.ok) return parseJson(await response.text(), isDefault);
  if (response.status !== 401) throw new Error(await response.text());
  sessionStorage.token = prompt("Enter an access token:") ?? "";
  return sessionStorage.token ? fetchSchema() : Promise.reject(new Error("no token"));
}

const api = await fetchSchema().catch((error) => {
  update($("classes"), make("p", { className: "bad", role: "alert" }, `Cannot load the classes: ${error.message}`));
  throw error;
});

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

/** Send a request. The node executes a call only once for each `idempotencyKey`, unless its class is eventual. */
async function request(method, path, body, idempotencyKey) {
  const isEventual = eventualClasses.has(decodeURIComponent(path.split(/[/?]/)[1]));
  const level = /** @type {HTMLSelectElement} */ ($(isEventual ? "replicas" : "consistency")).value;
  const headers = { "quorate-consistency": level, "quorate-token": sessionToken, ...authHeaders() };
  const words = ["curl", location.origin + path];
  if (!["strong", "one"].includes(level)) words.push("-H", `quorate-consistency: ${level}`);
  if (level === "session") words.push("-H", `quorate-token: ${sessionToken}`);
  if (body !== undefined) {
    headers["content-type"] = "application/json";
    if (!isEventual) headers["idempotency-key"] = idempotencyKey;
    words.push("-H", "content-type: application/json", "-d", body);
  }
  const curlCommand = shellCommand(...words) + (sessionStorage.token ? ' -H "authorization: Bearer $TOKEN"' : "");
  try {
    const response = await fetch(path, { method, headers, body, signal: AbortSignal.timeout(TIMEOUT_MS) });
    sessionToken = response.headers.get("quorate-token") ?? sessionToken;
    return {
      curlCommand,
      ok: response.ok,
      isInDoubt: response.status > 500,
      level: response.headers.get("quorate-consistency"),
      text: (await response.text()).trim(),
    };
  } catch (error) {
    return {
      curlCommand,
      ok: false,
      isInDoubt: true,
      text: `No response: ${error.message}. A call may still have taken effect.`,
    };
  }
}

function showResponse({ curlCommand, ok, level = "", text }) {
  $("last").hidden = false;
  $("request").textContent = curlCommand;
  $("answer").textContent = ok ? `${text}   (${level})` : text;
  $("answer").className = ok ? "" : "bad";
}

/** Return the controls for one parameter, and a function that returns its JSON text, or null to use its default. */
function field(name, schema, isRequired) {
  const variants = (resolve(schema).anyOf ?? [schema]).map(resolve);
  const isText = ({ type, enum: values }) => type === "string" || values?.every((value) => typeof value === "string");
  const prefersText = variants.some(isText) && variants.every((variant) => isText(variant) || variant.type === "null");
  const formats = [
    ...(prefersText ? ["text", "JSON"] : ["JSON"]),
    !prefersText && variants.some((variant) => isText(variant) || !variant.type) && "text",
    variants.some(({ type }) => type === "null") && "null",
    !isRequired && "default",
  ].filter(Boolean);
  const options = formats.map((value) => make("option", { value, selected: value === "default" }, value));
  const format = make("select", { ariaLabel: `format of ${name}`, hidden: formats.length === 1 }, options);
  const input = make("input", { name, ariaLabel: name, placeholder: typeOf(schema) });
  const initial = schema.default ?? "null";
  if (initial !== "null") input.value = prefersText ? JSON.parse(initial) : initial;
  input.oninput = () => {
    if (["null", "default"].includes(format.value)) format.value = formats[0];
  };
  const read = () => {
    if (format.value === "null") return "null";
    if (format.value === "default" || (format.value === "JSON" && !input.value)) return null;
    // Anything that is not JSON is sent as text, and the server validates the type.
    return format.value === "JSON" && isJson(input.value) ? input.value : JSON.stringify(input.value);
  };
  return { name, read, label: make("label", {}, name, make("span", {}, input, format)) };
}

function callForm(title, operation, path, onDone) {
  const schema = resolve(operation.requestBody?.content["application/json"].schema);
  const fields = Object.entries(schema.properties ?? {}).map(([name, each]) =>
    field(name, each, schema.required?.includes(name)),
  );
  // A browser would resolve the keys . and .. as path segments, and call something else.
  const key = make("input", { name: "{key}", required: true, pattern: "(?!\\.\\.?$).*" });
  const submit = make("button", { textContent: title });
  let unanswered = null; // the latest call, while its outcome is unknown
  const onsubmit = async (event) => {
    event.preventDefault();
    if (submit.ariaDisabled === "true") return;
    submit.ariaDisabled = "true"; // `disabled` would take the keyboard focus away
    const members = fields.flatMap(({ name, read }) => (read() === null ? [] : `${JSON.stringify(name)}:${read()}`));
    const [url, body] = [path.replace("{key}", encodeURIComponent(key.value)), `{${members.join(",")}}`];
    if (unanswered?.url !== url || unanswered.body !== body)
      unanswered = { url, body, id: crypto.getRandomValues(new Uint32Array(4)).join("-") };
    const response = await request("POST", url, body, unanswered.id);
    if (!response.isInDoubt) unanswered = null;
    submit.ariaDisabled = null;
    showResponse(response);
    await onDone();
  };
  return make(
    "form",
    { onsubmit, ariaLabel: path },
    operation.description && make("p", {}, operation.description),
    path.includes("{key}") && make("label", {}, "key", key),
    fields.map(({ label }) => label),
    submit,
  );
}

// Returns the controls that query a class by its indexed fields. `onQuery` receives the query string.
function queryForm(orders, initial, onQuery) {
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
  [prefix.value, order.value] = [initial.get("prefix") ?? "", initial.get("order_by") ?? ""];
  for (const { name, operator, input } of conditions) {
    const [used] = operators.find(([each]) => initial.has(`${name}.${each}`)) ?? ["eq"];
    [operator.value, input.value] = [used, initial.get(`${name}.${used}`) ?? ""];
  }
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

/** Add the table of a class's objects to its section, and return the function that loads it. */
function objectTable(section, typeName) {
  const [table, status] = [make("table", { tabIndex: 0 }), make("p", {}, "Loading…")];
  const more = make("button", { type: "button", hidden: true });
  const schema = api.paths[`/${typeName}/{key}`].get.responses["200"].content["application/json"].schema;
  const fields = Object.keys(resolve(schema).properties ?? {});
  const firstPath = () =>
    `/${typeName}?limit=20${address.get(`/${typeName}`) ? `&${address.get(`/${typeName}`)}` : ""}`;
  let [path, shown, requestCount] = [firstPath(), null, 0];
  const row = ({ key, state }) => {
    const onclick = () => {
      for (const input of section.querySelectorAll('input[name="{key}"]')) input.value = key;
    };
    const name = make("button", { title: "Use this key in the forms below", onclick }, key);
    return make(
      "tr",
      { "data-key": key },
      make("td", {}, name),
      fields.map((field) => make("td", {}, state?.[field])),
    );
  };
  async function load(nextPath = path) {
    [path, requestCount] = [nextPath, requestCount + 1];
    const number = requestCount;
    const response = await request("GET", path);
    if (number !== requestCount) return;
    if (!response.ok) {
      if (shown?.path !== path) update(table); // the previous rows may not match this query
      const age = shown?.path === path ? ` The rows are from ${shown.time}.` : "";
      return update(
        status,
        make("span", { className: "bad", role: "alert" }, `Cannot update this list: ${response.text}${age}`),
      );
    }
    const page = parseJson(response.text, (keys) => keys.length === 4 && keys[2] === "state");
    shown = { path, time: new Date().toLocaleTimeString() };
    update(
      table,
      make(
        "tr",
        {},
        ["key", ...fields].map((name) => make("th", {}, name)),
      ),
      page.objects.map(row),
    );
    update(
      status,
      make(
        "span",
        { role: "timer" },
        `${page.objects.length || page.next ? "" : "No objects. "}Read at ${shown.time}.`,
      ),
    );
    more.hidden = !page.next && path === firstPath();
    more.textContent = page.next ? "next page" : "first page";
    more.onclick = () => load(page.next ?? firstPath());
  }
  const orders = api.paths[`/${typeName}`].get.parameters.find(({ name }) => name === "order_by")?.schema.enum ?? [];
  const onQuery = (query) => {
    setInAddress(`/${typeName}`, query);
    load(firstPath());
  };
  if (orders.length > 2)
    section.append(queryForm(orders, new URLSearchParams(address.get(`/${typeName}`) ?? ""), onQuery));
  section.append(table, status, more);
  return load;
}

/** Show a headline while the node knows no leader. The tables may still load at a weak consistency level. */
async function checkQuorum() {
  const probe = (headers) =>
    fetch("/-/nodes", { headers: { ...headers, ...authHeaders() }, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(
      () => null,
    );
  const isLost = (await probe({ "quorate-require-leader": "true" }))?.status === 503 && (await probe({}))?.ok;
  update($("quorum"), isLost ? "No quorum: this node reaches no leader, so the data shown may be outdated." : null);
}

$("title").textContent = document.title = api.info.title;
$("node").textContent = location.host;
const loads = [checkQuorum];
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
for (const select of document.querySelectorAll("header select")) {
  if (!(select instanceof HTMLSelectElement)) continue;
  select.value = [...select.options].find(({ value }) => value === address.get(select.id))?.value ?? select.value;
  select.onchange = () => {
    setInAddress(select.id, select.value);
    refresh();
  };
}
ignoreRepeatedInput();
for (;;) {
  if (!document.hidden) await refresh();
  await new Promise((done) => setTimeout(done, REFRESH_PAUSE_MS));
}
