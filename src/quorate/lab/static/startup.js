// Shows a notice if the page's modules fail to load. This is a classic script, because file:// URLs allow no modules.

addEventListener(
  "error",
  ({ target }) => {
    // The first render removes the notice.
    const notice = document.getElementById("startup");
    if (!notice || !(target === window || target instanceof HTMLScriptElement)) return;
    notice.hidden = false;
    notice.querySelector("button").onclick = () => location.reload();
  },
  { capture: true },
);
