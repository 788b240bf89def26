// Formats byte strings for display. The node sends them as strings with one character per byte.

import { make, memoize } from "./base.js";
import { indentJson, isJson } from "./exact.js";
import { choice } from "./state.js";
import { choiceButton } from "./widgets.js";
import { bytes, t } from "./words.js";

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
  const data = toBytes(text);
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const part = [...data.slice(offset, offset + 16)];
    const digits = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const ascii = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${digits.padEnd(47)}  ${ascii}`);
  }
  return lines.join("\n");
}

/** Return valid JSON text with indentation and colors. */
export const showJson = (text) =>
  indentJson(text).map((token, index, tokens) => {
    if (/^[\s{}[\],:]/.test(token)) return token;
    return make(
      "span",
      { className: tokens[index + 1] === ":" ? "key" : token[0] === '"' ? "string" : "literal" },
      token,
    );
  });

/** Show a value in the format that the user chose. It was cut off if it is shorter than `size_bytes`. */
export function showValue({ value, size_bytes: size }) {
  const text = decode(value);
  const formats = {
    ...(/^\s*[[{]/.test(value) &&
      text !== null &&
      size === value.length &&
      isJson(text) && { json: () => showJson(text) }),
    ...(text !== null && { text: () => text }),
    hex: () => hex(value),
  };
  const preferred = text === null || readable(value) === text ? Object.keys(formats)[0] : "hex";
  const chosen = Object.hasOwn(formats, choice("format")) ? choice("format") : preferred;
  return [
    make(
      "div",
      { className: "tabs", role: "group", "aria-label": t("data.form") },
      Object.keys(formats).map((name) => choiceButton(t(`form.${name}`), "format", name, chosen)),
      make("span", { className: "quiet" }, bytes(size)),
    ),
    memoize(make("pre", { className: `value ${chosen}`, tabIndex: 0 }), [value, chosen], formats[chosen]),
    size > value.length && make("p", { className: "quiet" }, t("data.cut", { size: bytes(value.length) })),
  ];
}
