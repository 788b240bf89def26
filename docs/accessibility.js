// Adds what the theme's markup lacks for readers who use a keyboard or a screen reader.

/** Make an element a tab stop while it overflows, so that the arrow keys can scroll it. */
function updateTabStops(changes) {
  for (const { target } of changes) {
    if (target.scrollWidth <= target.clientWidth) target.removeAttribute("tabindex");
    else if (!target.hasAttribute("tabindex")) target.tabIndex = 0;
  }
}

// The theme's `document$` emits after the theme has wrapped the tables.
document$.subscribe(() => {
  document.querySelector(".md-search").ariaLabel = document.querySelector(".md-search__input").ariaLabel;

  const sizes = new ResizeObserver(updateTabStops);
  const attributes = new MutationObserver(updateTabStops); // On a touch screen, the theme removes the tab stops of code.
  for (const element of document.querySelectorAll("article pre > code, .md-typeset__scrollwrap")) {
    sizes.observe(element);
    attributes.observe(element, { attributeFilter: ["tabindex"] });
  }
});
