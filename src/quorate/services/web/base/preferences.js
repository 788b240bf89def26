// The language menu and the theme button in a page's header. The browser remembers both choices.

import { make } from "./base.js";
import { LANGUAGES, language, loadLanguage, t } from "./words.js";

const SCHEMES = ["auto", "light", "dark"];

const currentScheme = () => localStorage.getItem("quorate-scheme") ?? "auto";

function setScheme(scheme) {
  localStorage.setItem("quorate-scheme", scheme);
  if (scheme === "auto") delete document.documentElement.dataset.scheme;
  else document.documentElement.dataset.scheme = scheme;
}

/** A link can choose the language with `?lang=zh`, until the reader uses the menu. */
export async function applyPreferences() {
  setScheme(currentScheme());
  const linked = new URLSearchParams(location.search).get("lang");
  await loadLanguage(linked ?? localStorage.getItem("quorate-language") ?? navigator.language.slice(0, 2));
}

/** Return the two controls, which call `render` after a change. */
export function preferenceControls(render) {
  const onLanguage = async ({ target }) => {
    localStorage.setItem("quorate-language", target.value);
    const url = new URL(location.href);
    url.searchParams.delete("lang");
    history.replaceState(history.state, "", url);
    await loadLanguage(target.value);
    render();
  };
  const scheme = currentScheme();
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
          setScheme(next);
          render();
        },
      },
      { auto: "◐", light: "☀", dark: "☾" }[scheme],
    ),
  ];
}
