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
      // Rows must not move under somebody who is choosing among them.
      const isChoosing = page.querySelector("table :checked") !== null;
      document.body.classList.toggle("lost", !answer.ok);
      document.body.classList.toggle("choosing", isChoosing);
      if (answer.status !== 200 || isChoosing) continue;
      await htmx.swap({text, sourceElement: page, target: page, swap: "innerMorph ignoreTitle:true"});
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
  if (page.dataset.live && window.htmx) follow(page);
});
