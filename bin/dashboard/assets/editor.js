// Keeps the stack editor's line numbers up to date, indents new lines, keeps a draft and jumps to
// errors.
const [text, gutter] = ["text", "gutter"].map((id) => document.getElementById(id));

function numberLines() {
  const count = text.value.split("\n").length;
  if (count === gutter.childElementCount) return;
  // This also removes the error marks, whose lines may have moved.
  gutter.innerHTML = "<i></i>".repeat(count);
  text.rows = count;
}
text.addEventListener("input", numberLines);

// Syntax colors. The text area's own text is transparent, and a colored copy lies behind it.
const TOKEN = /(?<comment>(?<=^|\s)#.*)|(?<string>"[^"\n]*"|'[^'\n]*')|(?<name>[\w./-]{1,200}(?=:(?: |$)))/gm;
const colors = Object.assign(document.createElement("pre"), { id: "colors", ariaHidden: "true" });
text.before(colors);

function highlight() {
  const parts = document.createDocumentFragment();
  let end = 0;
  for (const { 0: token, index, groups } of text.value.matchAll(TOKEN)) {
    const className = Object.keys(groups).find((name) => groups[name]);
    parts.append(text.value.slice(end, index), Object.assign(document.createElement("span"), { className, textContent: token }));
    end = index + token.length;
  }
  parts.append(text.value.slice(end));
  colors.replaceChildren(parts);
}
highlight();
text.addEventListener("input", highlight);
text.addEventListener("scroll", () => (colors.scrollLeft = text.scrollLeft));

// The draft outlives the session, so that the text is still there after the next login. It includes
// `base`, so that changes by others are still reported as a conflict. dashboard.js removes it after
// a deployment or a logout.
const { form } = text;
const draftKey = `draft:${form.dataset.draft}`;
const fields = [...form.querySelectorAll("[name=text], [name=name], [name=base]")];
const served = Object.fromEntries(fields.map((field) => [field.name, field.defaultValue]));

// Storage may be disabled or full. The editor then works without a draft.
function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return undefined;
  }
}

function saveDraft() {
  const draft = { ...Object.fromEntries(fields.map(({ name, value }) => [name, value])), user: form.dataset.user };
  withStorage((storage) => storage.setItem(draftKey, JSON.stringify(draft)));
}

const removeDraft = () => withStorage((storage) => storage.removeItem(draftKey));

function fill(values) {
  for (const field of fields) field.value = values[field.name];
  document.getElementById("restored").hidden = values === served;
  numberLines();
  highlight();
}

const draft = withStorage((storage) => JSON.parse(storage.getItem(draftKey)));
if ("submitted" in form.dataset) saveDraft();
else if (draft?.user === form.dataset.user && draft.text !== served.text) fill(draft);
else removeDraft();
form.addEventListener("input", saveDraft);
document.getElementById("cancel").addEventListener("click", removeDraft);
document.getElementById("discard").addEventListener("click", () => {
  removeDraft();
  fill(served);
  text.focus();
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
