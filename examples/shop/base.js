// DOM helpers of the shop's pages. Elements are built from data, never from HTML strings, which prevents script
// injection.

export const $ = (id) => document.getElementById(id);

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
  for (const { name } of [...target.attributes]) {
    if (!source.hasAttribute(name) && name !== "open" && name !== "style") target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) {
    if (name !== "style" && target.getAttribute(name) !== value) target.setAttribute(name, value);
  }
  if (target.style.cssText !== source.style.cssText) target.style.cssText = source.style.cssText;
  target.onclick = source.onclick;
  update(target, ...source.childNodes);
}
