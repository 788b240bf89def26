// The language menu and the theme button in a page's header. The browser remembers both choices if it can.

import { make } from "./base.js";
import { LANGUAGES, language, loadLanguage, t } from "./words.js";

const SCHEMES = ["auto", "light", "dark"];

/** Return the result of a function that uses storage, or null if that is blocked or full. */
export function withStorage(use) {
  try {
    return use();
  } catch {
    return null;
  }
}

const stored = (name) => withStorage(() => localStorage.getItem(`quorate-${name}`));
const store = (name, value) => withStorage(() => localStorage.setItem(`quorate-${name}`, value));

function setScheme(scheme) {
  if (scheme === "auto") delete document.documentElement.dataset.scheme;
  else document.documentElement.dataset.scheme = scheme;
}

/** A link can choose the language with `?lang=zh`, until the reader uses the menu. */
export async function applyPreferences() {
  setScheme(stored("scheme") ?? "auto");
  const linked = new URLSearchParams(location.search).get("lang");
  await loadLanguage(linked ?? stored("language") ?? navigator.language.slice(0, 2));
}

/** Return the two controls, which call `render` after a change. */
export function preferenceControls(render) {
  const onLanguage = async ({ target }) => {
    store("language", target.value);
    const url = new URL(location.href);
    url.searchParams.delete("lang");
    history.replaceState(history.state, "", url);
    await loadLanguage(target.value);
    render();
  };
  const scheme = document.documentElement.dataset.scheme ?? "auto";
  const next = SCHEMES[(SCHEMES.indexOf(scheme) + 1) % SCHEMES.length];
  const title = t("scheme", { scheme: t(`scheme.${scheme}`) });
  return [
    make(
      "select",
      { "aria-label": t("language"), onchange: onLanguage },
      Object.entries(LANGUAGES).map(([key, name]) => make("option", { value: key, selected: key === language }, name)),
    ),
    make(
      "button",
      {
        type: "button",
        className: "icon",
        title,
        "aria-label": title,
        onclick: () => {
          store("scheme", next);
          setScheme(next);
          render();
        },
      },
      { auto: "◐", light: "☀", dark: "☾" }[scheme],
    ),
  ];
}
