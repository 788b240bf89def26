// Gives a lesson or a source file the theme that the reader chose in the laboratory, before the page is painted.

document.documentElement.dataset.scheme = localStorage.getItem("quorate-scheme") ?? "auto";
