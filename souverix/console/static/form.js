// Shows a script's parameters as soon as the user has chosen the script.
"use strict";

document.addEventListener("change", ({target}) => {
  if (target.matches("select#field-script")) target.form.querySelector("button[formnovalidate]").click();
});
