// Shows a script's parameters as soon as the user has chosen one of the suggested scripts.
"use strict";

document.addEventListener("change", ({target}) => {
  const isSuggested = target.id === "field-script" && [...target.list?.options ?? []].some(({value}) => value === target.value);
  if (isSuggested) target.form.querySelector("button[formnovalidate]").click();
});
