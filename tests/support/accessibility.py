"""Checks a page in a browser with axe-core, in the version of package-lock.json."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal

from playwright.sync_api import Page

from tests.support.paths import ROOT
from tests.support.programs import require_program

AXE: Final = ROOT / "node_modules" / "axe-core" / "axe.min.js"
THEMES: Final[tuple[Literal["light", "dark"], ...]] = ("light", "dark")
MAX_ELEMENTS_PER_RULE: Final = 8

APPLY_THEME: Final = """async (theme) => {
  // A stored choice overrides the system's preference. The site restores its choice in the frame after a change.
  const [site, root] = [document.body.dataset, document.documentElement.dataset];
  if (site.mdColorScheme) {
    await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
    site.mdColorScheme = theme === "dark" ? "slate" : "default";
  }
  if (root.scheme) root.scheme = theme;
  // Contrast must not be measured halfway through a fade. The end of a transition can start others, by inheritance.
  const running = () => document.getAnimations().filter((animation) => animation instanceof CSSTransition);
  while (running().length) for (const transition of running()) transition.finish();
}"""
# With `preload`, axe-core would request the style sheets again, which a strict Content-Security-Policy forbids.
RUN_AXE: Final = "async () => (await axe.run({ resultTypes: ['violations'], preload: false })).violations"


def assert_accessible(page: Page) -> None:
    """Fail if axe-core reports a serious or critical finding for the page's current state, in either theme."""
    if page.evaluate("() => !window.axe"):
        # Unlike a <script> element, `evaluate` is not subject to the Content-Security-Policy.
        page.evaluate(f"() => {{ {Path(require_program(AXE)).read_text(encoding='utf-8')} }}")
    is_dark = page.evaluate("() => matchMedia('(prefers-color-scheme: dark)').matches")
    findings = []
    for theme in THEMES if is_dark else reversed(THEMES):  # The page ends in the theme that the browser preferred.
        page.emulate_media(color_scheme=theme)
        page.evaluate(APPLY_THEME, theme)
        for rule in page.evaluate(RUN_AXE):
            if rule["impact"] in ("serious", "critical"):
                findings.append(f"{theme} theme, {rule['id']}: {rule['help']} ({len(rule['nodes'])} found)")
                for element in rule["nodes"][:MAX_ELEMENTS_PER_RULE]:
                    reason = " ".join(element["failureSummary"].split())
                    findings.append(f"  {element['target'][0]}\n    {element['html'][:160]}\n    {reason}")
    if findings:
        raise AssertionError("\n".join([f"{page.url} is not accessible at {page.viewport_size}:", *findings]))
