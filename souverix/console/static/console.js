// Keeps a page up to date, says so when the console itself is unreachable, and shows times in the zone of the reader.
"use strict";

const TICK_MS = 1000;
const MAX_SILENCE_MS = 5000;

function localTimes(root) {
  for (const time of root.querySelectorAll("time[datetime]:not([title])")) {
    const at = new Date(time.dateTime);
    time.title = `${at.toLocaleString()} (${time.dateTime})`;
  }
}

// Builds made without npm lack htmx, and replace the whole content. This keeps open sections and the graph's position.
function replaceContent(page, text) {
  const sections = () => [...page.querySelectorAll("details")];
  const title = (section) => section.querySelector("summary")?.textContent;
  const wasOpen = new Map(sections().map((section) => [title(section), section.open]));
  const {scrollLeft, scrollTop} = page.querySelector("#canvas") ?? {};
  page.innerHTML = text;
  for (const section of sections()) section.open = wasOpen.get(title(section)) ?? section.open;
  page.querySelector("#canvas")?.scrollTo(scrollLeft, scrollTop);
}

// Asks again and again, and holds no connection: a browser has only six to one host, for all of its windows.
async function follow(page) {
  let shown = "";
  for (;;) {
    await new Promise((resume) => setTimeout(resume, TICK_MS));
    if (document.hidden) continue;
    try {
      const answer = await fetch(`${page.dataset.live}&shown=${shown}`, {signal: AbortSignal.timeout(MAX_SILENCE_MS)});
      // Who may not see the page any more is told so by the page itself.
      if (answer.status === 403) return location.reload();
      const text = await answer.text();
      // Rows must not move under somebody who is choosing among them. Without htmx, an update would also reset a form.
      const isChoosing = page.querySelector(window.htmx ? "table :checked" : "table :checked, form :focus") !== null;
      document.body.classList.toggle("lost", !answer.ok);
      document.body.classList.toggle("choosing", isChoosing);
      if (answer.status !== 200 || isChoosing) continue;
      if (window.htmx) await htmx.swap({text, sourceElement: page, target: page, swap: "innerMorph ignoreTitle:true"});
      else replaceContent(page, text);
      shown = answer.headers.get("Page-Digest");
      localTimes(page);
      page.dispatchEvent(new Event("updated", {bubbles: true}));
    } catch {
      document.body.classList.add("lost");
    }
  }
}

// Who looks back begins at the present, and changes only what differs. The field is in UTC.
document.addEventListener("focusin", ({target}) => {
  if (target.type === "datetime-local" && !target.value) target.value = new Date().toISOString().slice(0, 16);
});

document.addEventListener("DOMContentLoaded", () => {
  localTimes(document);
  const page = document.getElementById("page");
  if (page.dataset.live) follow(page);
});
