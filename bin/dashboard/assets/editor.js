// Keeps the stack editor's line numbers up to date, indents new lines and jumps to errors.
const [text, gutter] = ["text", "gutter"].map((id) => document.getElementById(id));

text.addEventListener("input", () => {
  const count = text.value.split("\n").length;
  if (count === gutter.childElementCount) return;
  // This also removes the error marks, whose lines may have moved.
  gutter.innerHTML = "<i></i>".repeat(count);
  text.rows = count;
});

text.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.isComposing) return;
  const line = text.value.slice(0, text.selectionStart).split("\n").pop();
  const indent = line.match(/^ */)[0] + (line.endsWith(":") ? "  " : "");
  // Unlike setting the value, this command can be undone.
  if (document.execCommand("insertText", false, `\n${indent}`)) event.preventDefault();
});

function goTo(number) {
  const end = text.value.split("\n", number).join("\n").length;
  text.setSelectionRange(end, end);
  text.focus({ preventScroll: true });
  gutter.children[number - 1]?.scrollIntoView({ block: "nearest" });
}

const errors = [...document.querySelectorAll("[data-line]")];
for (const error of errors) {
  error.addEventListener("click", (event) => {
    event.preventDefault();
    goTo(Number(error.dataset.line));
  });
}
if (errors.length > 0) goTo(Number(errors[0].dataset.line));
