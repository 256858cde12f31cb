// Copies a suggested KEY=VALUE line into its field, replacing any line with the same key.
"use strict";

document.addEventListener("click", ({target}) => {
  const field = document.getElementById(target.dataset.suggestionFor);
  if (!field) return;
  const key = (line) => line.split("=")[0].trim();
  const otherLines = field.value.split("\n").filter((line) => line.trim() && key(line) !== key(target.textContent));
  field.value = [...otherLines, target.textContent].join("\n");
});
