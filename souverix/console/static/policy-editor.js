// Keeps the editor's line numbers and plan consistent with its text, and moves the caret to an error's line.
"use strict";

{
  const editor = document.getElementById("document");
  const gutter = document.querySelector(".gutter");

  editor.addEventListener("input", () => {
    // The server cannot return a text that is too large to receive.
    const maxBytes = Number(editor.dataset.maxBytes);
    const isTooLarge = new Blob([editor.value]).size > maxBytes;
    editor.setCustomValidity(isTooLarge ? `The document exceeds ${maxBytes / 1024} KiB.` : "");
    const lines = editor.value.split("\n");
    if (lines.length !== gutter.children.length) {
      // This also clears the error marks, which may no longer be on the right lines.
      gutter.replaceChildren(...lines.map(() => document.createElement("span")));
      editor.rows = lines.length + 1;
    }
    const saveButton = editor.form.elements.previewed;
    if (saveButton) {
      saveButton.disabled = editor.value !== editor.defaultValue;
      document.getElementById("outdated").hidden = !saveButton.disabled;
    }
  });

  document.addEventListener("click", (event) => {
    const line = Number(event.target.dataset.line);
    if (!line) return;
    event.preventDefault();
    const lineEnd = editor.value.split("\n", line).join("\n").length;
    editor.focus();
    editor.setSelectionRange(lineEnd, lineEnd);
    gutter.children[line - 1]?.scrollIntoView({block: "center"});
  });
}
