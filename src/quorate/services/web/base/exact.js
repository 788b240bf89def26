// Reads and prints values without changing them. `JSON.parse` rounds large numbers, reorders numeric keys and drops
// repeated ones, so a user's JSON stays text.

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s"{}[\],:]+/g;
const MAX_INDENTED_DEPTH = 40; // the size of the output would otherwise be quadratic in the depth
const DEPTH_CHANGES = { "{": 1, "[": 1, "}": -1, "]": -1 };

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Split valid JSON into its tokens and the whitespace that indents them. */
export function indentJson(text) {
  let depth = 0;
  return text.match(JSON_TOKEN).flatMap((token, index, tokens) => {
    const previous = tokens[index - 1];
    const [opens, closes] = [DEPTH_CHANGES[previous] > 0, DEPTH_CHANGES[token] < 0];
    depth += Number(opens) - Number(closes);
    if (previous === "," || opens !== closes) return [`\n${"  ".repeat(Math.min(depth, MAX_INDENTED_DEPTH))}`, token];
    return previous === ":" ? [" ", token] : [token];
  });
}

/** Parse valid JSON, but leave a value as JSON text if `isKept` accepts the array of the keys that lead to it. */
export function parseJson(text, isKept, path = []) {
  if (isKept(path)) return text.trim();
  if (!/^\s*[[{]\s*[^\s\]}]/.test(text)) return JSON.parse(text);
  const members = [];
  let [depth, start, key] = [0, 0, undefined];
  for (const { 0: token, index } of text.matchAll(JSON_TOKEN)) {
    if (depth === 1 && token === ":") key = JSON.parse(text.slice(start, index));
    else if (depth === 1 && ",]}".includes(token))
      members.push([key, parseJson(text.slice(start, index), isKept, [...path, key ?? members.length])]);
    if (depth <= 1 && (depth === 0 || ":,".includes(token))) start = index + 1;
    depth += DEPTH_CHANGES[token] > 0 ? 1 : DEPTH_CHANGES[token] < 0 ? -1 : 0;
  }
  return key === undefined ? members.map(([, value]) => value) : Object.fromEntries(members);
}

/** Join words into a command for a POSIX shell. */
export const shellCommand = (...words) =>
  words.map((word) => (/^[\w./:-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");
