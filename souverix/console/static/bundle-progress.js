// Updates the progress bar of an export, review or import, and loads the result when the controller has finished.
"use strict";

const PROGRESS_INTERVAL_MS = 500;

document.addEventListener("DOMContentLoaded", async () => {
  const bar = document.querySelector("progress");
  for (;;) {
    await new Promise((resume) => setTimeout(resume, PROGRESS_INTERVAL_MS));
    try {
      const response = await fetch(bar.dataset.url, {signal: AbortSignal.timeout(POLL_TIMEOUT_MS)});
      if (response.status !== 200) return location.reload();
      const {activity, done, total} = await response.json();
      bar.labels[0].textContent = activity;
      if (total) Object.assign(bar, {max: total, value: done});
      else bar.removeAttribute("value");
      document.body.classList.remove("lost");
    } catch {
      document.body.classList.add("lost");
    }
  }
});
