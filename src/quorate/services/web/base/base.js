// DOM helpers shared by all pages. Elements are built from data, never from HTML strings, which prevents script
// injection.

export const $ = (id) => document.getElementById(id);

const HANDLERS = [
  "onclick",
  "oninput",
  "onchange",
  "onsubmit",
  "onkeydown",
  "onpointermove",
  "onpointerleave",
  "oncancel",
];

function populate(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (name === "style") element.style.cssText = value;
    else if (name in element && element.namespaceURI.endsWith("xhtml")) element[name] = value;
    else if (value !== null && value !== undefined && value !== false)
      element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(9).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** Create an HTML element with the given properties or attributes and children. */
export function make(tag, properties = {}, ...children) {
  return populate(document.createElement(tag), properties, children);
}

export function draw(tag, attributes = {}, ...children) {
  return populate(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** Ignore the second click of a double click on a button, and the repetitions of a held Enter key. */
export function ignoreRepeatedInput() {
  const ignore = (event) => {
    const isRepeated = event.type === "click" ? event.detail > 1 : event.repeat && event.key === "Enter";
    if (!isRepeated || !event.target.closest("button, input")) return;
    event.preventDefault();
    event.stopPropagation();
  };
  for (const type of ["click", "keydown"]) addEventListener(type, ignore, true);
}

const memos = new WeakMap(); // element -> { version, build }

/**
 * Let `update` create an element's children with `build`, unless the page already shows them for equal JSON `inputs`.
 */
export function memoize(element, inputs, build) {
  element.dataset.memoized = "";
  memos.set(element, { version: JSON.stringify(inputs), build });
  return element;
}

/** Create the children of the memoized elements in a subtree that is new to the page. */
function buildMemoized(node) {
  for (const element of [node, ...(node.querySelectorAll?.("[data-memoized]") ?? [])]) {
    if (memos.get(element)) update(element, memos.get(element).build());
  }
}

/**
 * Replace an element's children. Matching nodes are patched in place, which preserves focus, selection and typed input.
 */
export function update(element, ...children) {
  const newChildren = children.flat(9).filter((child) => child !== null && child !== undefined && child !== false);
  let cursor = element.firstChild;
  for (const child of newChildren) {
    const node = child instanceof Node ? child : document.createTextNode(child);
    let match = cursor;
    while (match && !isSameNode(match, node)) match = match.nextSibling;
    if (!match) {
      buildMemoized(node);
      element.insertBefore(node, cursor);
      continue;
    }
    while (cursor !== match) cursor = removeAndGetNext(cursor);
    patchNode(cursor, node);
    cursor = cursor.nextSibling;
  }
  while (cursor) cursor = removeAndGetNext(cursor);
}

function removeAndGetNext(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

const isSameNode = (a, b) => a.nodeName === b.nodeName && a.id === b.id && a.dataset?.key === b.dataset?.key;

function patchNode(target, source) {
  if (target === source) return;
  if (target.nodeType !== Node.ELEMENT_NODE) {
    if (target.data !== source.data) target.data = source.data;
    return;
  }
  const memo = memos.get(source);
  if (memo && memo.version === memos.get(target)?.version) return;
  memos.set(target, memo);
  for (const { name } of [...target.attributes]) {
    if (!source.hasAttribute(name) && name !== "open" && name !== "style") target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) {
    if (name !== "style" && target.getAttribute(name) !== value) target.setAttribute(name, value);
  }
  if (target.style.cssText !== source.style.cssText) target.style.cssText = source.style.cssText;
  for (const name of HANDLERS) if (target[name] !== source[name]) target[name] = source[name];
  if (target.nodeName === "SELECT" && target !== document.activeElement) {
    update(target, ...source.childNodes);
    target.value = source.value;
  } else update(target, memo ? memo.build() : [...source.childNodes]);
}
