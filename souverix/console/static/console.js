// Shows times in the zone of the reader, and says so when the console itself is unreachable.
"use strict";

const MAX_SILENCE_MS = 5000;
let lastMessageAt = Date.now();

function localTimes(root) {
  for (const time of root.querySelectorAll("time[datetime]:not([title])")) {
    const at = new Date(time.dateTime);
    time.title = `${at.toLocaleString()} (${time.dateTime})`;
  }
}

function onMessage() {
  lastMessageAt = Date.now();
  document.body.classList.remove("lost");
}

// Who looks back begins at the present, and changes only what differs. The field is in UTC.
document.addEventListener("focusin", ({target}) => {
  if (target.type === "datetime-local" && !target.value) target.value = new Date().toISOString().slice(0, 16);
});

document.addEventListener("DOMContentLoaded", () => {
  localTimes(document);
  const page = document.getElementById("page");
  if (!page || !page.hasAttribute("hx-sse:connect")) return;
  page.addEventListener("alive", onMessage);
  page.addEventListener("htmx:sse:after:message", () => { onMessage(); localTimes(page); });
  // Who may not see the page any more is told so by the page itself.
  const leave = (status) => { if (status === 403) location.reload(); };
  page.addEventListener("htmx:response:error", (event) => leave(event.detail.ctx.response.status)); // at first
  page.addEventListener("htmx:sse:error", (event) => leave(event.detail.status)); // when it connects again
  setInterval(() => {
    if (!document.hidden && Date.now() - lastMessageAt > MAX_SILENCE_MS) document.body.classList.add("lost");
  }, 1000);
  document.addEventListener("visibilitychange", () => { lastMessageAt = Date.now(); });
});
