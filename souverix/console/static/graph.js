// Every link in the graph loads a new URL. This script carries the scroll position and keyboard focus across that load.
"use strict";
{
  const STORAGE_KEY = "graph-position";
  const canvas = () => document.getElementById("canvas");

  // Delegate to the document, because a live update can replace any link.
  document.addEventListener("click", ({target}) => {
    const link = target.closest(':is(.graph, #selection) a[href^="?"]');
    if (!link) return;
    const focus = link.dataset.focus || link.id || "selection";
    const position = {url: link.href, focus, top: scrollY, left: canvas().scrollLeft};
    sessionStorage.setItem(STORAGE_KEY, JSON.stringify(position));
  });

  const position = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  sessionStorage.removeItem(STORAGE_KEY);
  if (position?.url === location.href) {
    scrollTo(0, position.top);
    canvas().scrollLeft = position.left;
    document.getElementById(position.focus)?.focus();
  } else {
    canvas().querySelector("[aria-current]")?.scrollIntoView({block: "nearest"});
  }
}
