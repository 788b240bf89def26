// Passes the reader's choice of a theme on to the laboratory at lab/, which reads this key.

document.querySelector("[data-md-component=palette]").addEventListener("change", ({ target }) => {
  localStorage.setItem("quorate-scheme", target.dataset.mdColorScheme === "slate" ? "dark" : "light");
});
