// Bytes for people.  The node sends them as text with one character for each byte.

import { make } from "./base.js";

const toBytes = (text) => Uint8Array.from(text, (character) => character.charCodeAt(0));

function decode(text) {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(toBytes(text));
  } catch {
    return null;
  }
}

/** A name or short value: as text, or in hexadecimal digits if it is none. */
export function readable(text) {
  const decoded = decode(text);
  if (decoded !== null && !/[\u0000-\u0008\u000e-\u001f]/.test(decoded)) return decoded;
  return `0x${[...toBytes(text)].map((byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}

export const encode = (text) => String.fromCharCode(...new TextEncoder().encode(text));

function hex(text) {
  const bytes = toBytes(text);
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const part = [...bytes.slice(at, at + 16)];
    const digits = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const shown = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits.padEnd(47)}  ${shown}`);
  }
  return lines.join("\n");
}

const TOKENS = /("(?:[^"\\]|\\.)*"(?=\s*:))|("(?:[^"\\]|\\.)*")|(-?\d[\d.eE+-]*|true|false|null)/g;

function json(text) {
  let parsed;
  try {
    parsed = JSON.stringify(JSON.parse(decode(text)), null, 2);
  } catch {
    return null;
  }
  const parts = [];
  let last = 0;
  for (const found of parsed.matchAll(TOKENS)) {
    parts.push(parsed.slice(last, found.index), make("span", { className: found[1] ? "key" : found[2] ? "string" : "literal" }, found[0]));
    last = found.index + found[0].length;
  }
  return [...parts, parsed.slice(last)];
}

/** The forms in which a value can be shown: { name: () => content }, the best one first. */
export function formsOf(text) {
  const forms = {};
  const structured = /^\s*[[{]/.test(text) ? json(text) : null;
  if (structured) forms.json = () => structured;
  if (decode(text) !== null) forms.text = () => decode(text);
  forms.hex = () => hex(text);
  return forms;
}
