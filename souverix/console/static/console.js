// Polls for page updates, warns when the console server is unreachable, and adds local-time tooltips to timestamps.
"use strict";

const POLL_INTERVAL_MS = 1000;
const POLL_TIMEOUT_MS = 5000;
const MENU_POLL_INTERVAL_MS = 10000;

function addLocalTimeTooltips(root) {
  for (const time of root.querySelectorAll("time[datetime]:not([title])")) {
    const at = new Date(time.dateTime);
    time.title = `${at.toLocaleString()} (${time.dateTime})`;
  }
}

// The fallback for builds without htmx. Replaces all content, but preserves open sections, the keyboard focus and the
// graph's scroll positions.
function replaceContent(page, text) {
  const sections = () => [...page.querySelectorAll("details")];
  const title = (section) => section.querySelector("summary")?.textContent;
  const wasOpen = new Map(sections().map((section) => [title(section), section.open]));
  const scrollers = () => [...page.querySelectorAll("#canvas, .side, #selection")];
  const positions = scrollers().map(({scrollLeft, scrollTop}) => ({left: scrollLeft, top: scrollTop}));
  const focused = document.activeElement.id;
  page.innerHTML = text;
  for (const section of sections()) section.open = wasOpen.get(title(section)) ?? section.open;
  scrollers().forEach((scroller, index) => scroller.scrollTo(positions[index]));
  if (focused) document.getElementById(focused)?.focus({preventScroll: true});
}

// Polls instead of streaming, because all tabs in a browser share six connections per host.
async function pollForUpdates(page) {
  let shown = "";
  for (;;) {
    await new Promise((resume) => setTimeout(resume, POLL_INTERVAL_MS));
    if (document.hidden) continue;
    try {
      const response = await fetch(`${page.dataset.live}&shown=${shown}`, {signal: AbortSignal.timeout(POLL_TIMEOUT_MS)});
      // The user has lost access. Reload to show the error or the sign-in page.
      if (response.status === 403) return location.reload();
      const text = await response.text();
      // Pause updates while the user is selecting rows. Without htmx, also pause while a form has focus, to keep its
      // input.
      const isSelecting = page.querySelector(window.htmx ? "table :checked" : "table :checked, form :focus") !== null;
      document.body.classList.toggle("lost", !response.ok);
      document.body.classList.toggle("choosing", isSelecting);
      if (response.status !== 200 || isSelecting) continue;
      if (window.htmx) await htmx.swap({text, sourceElement: page, target: page, swap: "innerMorph ignoreTitle:true"});
      else replaceContent(page, text);
      shown = response.headers.get("Page-Digest");
      addLocalTimeTooltips(page);
      page.dispatchEvent(new Event("updated", {bubbles: true}));
    } catch {
      document.body.classList.add("lost");
    }
  }
}

// Refreshes the menu counts, or clears them if they are unavailable.
async function updateMenuCounts(menu) {
  if (document.hidden) return;
  const counts = await fetch(menu.dataset.counts, {signal: AbortSignal.timeout(POLL_TIMEOUT_MS)})
    .then((response) => response.json())
    .catch(() => ({}));
  for (const label of menu.querySelectorAll(".count")) label.textContent = counts[label.id.replace("count-", "")] ?? "";
  menu.querySelector("#stale-counts").hidden = !Object.values(counts).join().includes("*");
}

// Prefill an empty time picker with the current UTC time, so that the user only has to adjust it.
document.addEventListener("focusin", ({target}) => {
  if (target.type === "datetime-local" && !target.value) target.value = new Date().toISOString().slice(0, target.step ? 19 : 16);
});

document.addEventListener("DOMContentLoaded", () => {
  addLocalTimeTooltips(document);
  const page = document.getElementById("page");
  if (page.dataset.live) pollForUpdates(page);
  const menu = document.getElementById("menu");
  if (menu.dataset.counts) setInterval(updateMenuCounts, MENU_POLL_INTERVAL_MS, menu);
});
