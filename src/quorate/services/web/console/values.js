// Formats byte strings for display. The node sends them as strings with one character per byte.

import { make } from "./base.js";

const toBytes = (text) => Uint8Array.from(text, (character) => character.charCodeAt(0));

/** Decode a byte string as UTF-8. Returns null if it is invalid. */
export function decode(text) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(toBytes(text));
  } catch {
    return null;
  }
}

/** Format a name or short value as text, or as hexadecimal if it is not printable UTF-8. */
export function readable(text) {
  const decoded = decode(text);
  // biome-ignore lint/suspicious/noControlCharactersInRegex: They mark a value as binary.
  if (decoded !== null && !/[\u0000-\u0008\u000e-\u001f]/.test(decoded)) return decoded;
  return `0x${[...toBytes(text)].map((byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}

export const encode = (text) => String.fromCharCode(...new TextEncoder().encode(text));

function hex(text) {
  const bytes = toBytes(text);
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const part = [...bytes.slice(offset, offset + 16)];
    const digits = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const ascii = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${digits.padEnd(47)}  ${ascii}`);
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
  for (const match of parsed.matchAll(TOKENS)) {
    parts.push(
      parsed.slice(last, match.index),
      make("span", { className: match[1] ? "key" : match[2] ? "string" : "literal" }, match[0]),
    );
    last = match.index + match[0].length;
  }
  return [...parts, parsed.slice(last)];
}

/** Return the available display formats of a value as { name: () => content }, preferred format first. */
export function formatsOf(text) {
  const formats = {};
  const structured = /^\s*[[{]/.test(text) ? json(text) : null;
  if (structured) formats.json = () => structured;
  if (decode(text) !== null) formats.text = () => decode(text);
  formats.hex = () => hex(text);
  return formats;
}
