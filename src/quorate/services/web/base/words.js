// Translation and locale-aware formatting. A page has a message catalog for each language: words.en.json,
// words.zh.json.

export const LANGUAGES = { en: "English", zh: "中文" };

let messages = {};
export let language = "en";
let lastChoice = language;

/** Change `language` and its messages together, because views cache translated text by language. */
export async function loadLanguage(requested) {
  const choice = Object.hasOwn(LANGUAGES, requested) ? requested : "en";
  lastChoice = choice;
  const catalog = await (await fetch(new URL(`words.${choice}.json`, import.meta.url))).json();
  if (choice !== lastChoice) return;
  messages = catalog;
  language = choice;
  document.documentElement.lang = language;
}

/** Return the translated message for a key, with {placeholders} replaced from `values`. */
export function t(key, values = {}) {
  const text = messages[values.count === 1 && `${key}.one` in messages ? `${key}.one` : key] ?? key;
  return text.replace(/\{(\w+)\}/g, (_, name) =>
    typeof values[name] === "number" ? number(values[name]) : (values[name] ?? ""),
  );
}

const formatters = new Map();

/** Return a cached `Intl` formatter. Creating one is slow, and a long table would create hundreds in each render. */
function formatter(kind, options = {}) {
  const key = JSON.stringify([kind, language, options]);
  if (!formatters.has(key)) formatters.set(key, new Intl[kind](language, options));
  return formatters.get(key);
}

/** Format a list as "a, b and c". */
export const list = (items) => formatter("ListFormat").format(items);

export function number(value) {
  const digits = value !== 0 && Math.abs(value) < 10 && !Number.isInteger(value) ? 1 : 0;
  const notation = Math.abs(value) >= 100_000 ? "compact" : "standard";
  return formatter("NumberFormat", { maximumFractionDigits: notation === "compact" ? 1 : digits, notation }).format(
    value,
  );
}

const unit = (value, name) =>
  formatter("NumberFormat", {
    style: "unit",
    unit: name,
    unitDisplay: "short",
    maximumFractionDigits: value < 10 ? 1 : 0,
  }).format(value);

export function duration(ms) {
  if (ms < 1000) return unit(ms < 10 ? Math.round(ms * 10) / 10 : Math.round(ms), "millisecond");
  const s = ms / 1000;
  if (s < 10) return unit(s, "second");
  if (s < 120) return unit(Math.round(s), "second");
  if (s < 7200) return unit(Math.round(s / 60), "minute");
  return s < 172_800 ? unit(Math.round(s / 3600), "hour") : unit(Math.round(s / 86_400), "day");
}

export function bytes(count) {
  const names = ["B", "kB", "MB", "GB"];
  const step = Math.min(count > 0 ? Math.floor(Math.log(count) / Math.log(1000)) : 0, 3);
  return `${number(count / 1000 ** step)} ${names[step]}`;
}

export const timeOfDay = (ms) => formatter("DateTimeFormat", { timeStyle: "medium", hourCycle: "h23" }).format(ms);

export function time(ms) {
  const date = new Date(ms);
  const isToday = date.toDateString() === new Date().toDateString();
  return formatter("DateTimeFormat", {
    ...(isToday ? {} : { dateStyle: "medium" }),
    timeStyle: "medium",
    hourCycle: "h23",
  }).format(date);
}
