// Gives a lesson or a source file the theme that the reader chose in the laboratory, before the page is painted.

try {
  document.documentElement.dataset.scheme = localStorage.getItem("quorate-scheme") ?? "auto";
} catch {} // Without storage, the page has the system's theme.
