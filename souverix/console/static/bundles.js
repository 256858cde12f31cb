// Uploads bundle files with a progress bar. Without this script, the form still works.
"use strict";

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.id !== "upload") return;
  event.preventDefault();
  const [button, bar, error] = ["button", "progress", ".error"].map((selector) => form.querySelector(selector));
  const show = (isUploading, message = "") => {
    button.disabled = isUploading;
    bar.hidden = !isUploading;
    error.textContent = message;
  };
  // Unlike fetch, XMLHttpRequest reports upload progress. The browser streams the files from disk.
  const request = new XMLHttpRequest();
  request.upload.onprogress = ({loaded, total}) => Object.assign(bar, {max: total, value: loaded});
  request.onerror = () => show(false, "The upload failed, and nothing was imported. Check the files and the connection, and try again.");
  request.onload = () => {
    if (request.status === 200) {
      show(false);
      return location.assign(request.responseURL);
    }
    // A reverse proxy or the sign-in page can also respond, so the page may have no explanation.
    const explanation = request.response?.querySelector(".error-text")?.textContent;
    show(false, `The upload was rejected: ${explanation ?? `HTTP status ${request.status}`}`);
  };
  request.open("POST", form.action);
  request.responseType = "document";
  request.send(new FormData(form));
  show(true);
});
