// What all pages stand on.  Elements are made from data, and never from HTML: so no name can be a script.

export const $ = (id) => document.getElementById(id);

const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onkeydown", "onpointermove", "onpointerleave", "oncancel"];

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (name === "style") element.style.cssText = value;
    else if (name in element && element.namespaceURI.endsWith("xhtml")) element[name] = value;
    else if (value !== null && value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(9).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** An element with these properties or attributes, and these children. */
export function make(tag, properties = {}, ...children) {
  return fill(document.createElement(tag), properties, children);
}

export function draw(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** Make these the children of an element.  Nodes that are alike stay, with focus, selection and what was typed. */
export function update(element, ...children) {
  const wanted = children.flat(9).filter((child) => child !== null && child !== undefined && child !== false);
  let at = element.firstChild;
  for (const child of wanted) {
    const node = child instanceof Node ? child : document.createTextNode(child);
    let found = at;
    while (found && !areAlike(found, node)) found = found.nextSibling;
    if (!found) {
      element.insertBefore(node, at);
      continue;
    }
    while (at !== found) at = removeOne(at);
    adopt(at, node);
    at = at.nextSibling;
  }
  while (at) at = removeOne(at);
}

function removeOne(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

const areAlike = (one, other) => one.nodeName === other.nodeName && one.id === other.id && one.dataset?.key === other.dataset?.key;

function adopt(old, fresh) {
  if (old === fresh) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && name !== "open" && name !== "style") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== fresh.style.cssText) old.style.cssText = fresh.style.cssText;
  for (const name of HANDLERS) if (old[name] !== fresh[name]) old[name] = fresh[name];
  if (old.nodeName === "SELECT" && old !== document.activeElement) {
    update(old, ...fresh.childNodes);
    old.value = fresh.value;
  } else update(old, ...fresh.childNodes);
}
