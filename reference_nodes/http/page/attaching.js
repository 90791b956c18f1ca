// Files attached to the next message by file picker, camera, drop or paste. A file is { name, text } or { name, image: a data URL }.

import { byId, element } from "./element.js";
import { ask } from "./events.js";
import { isImageFile, readImage } from "./images.js";
import { contextLength } from "./models.js";

const MOST_BYTES = 2e6; // per message: about 500,000 tokens, and half of the server's body limit
const CHARACTERS_PER_TOKEN = 5; // a high estimate, to avoid false warnings
const MAX_IMAGES = 16; // per message
const [list, news] = ["attached", "attach-news"].map(byId);
let waiting = []; // { file, bytes of text }
let reading = Promise.resolve();

// Resolves to the files once all are read, or to null if one was rejected meanwhile, so the user sees that first.
export async function attached() {
  const told = news.children.length;
  await reading;
  return news.children.length > told ? null : waiting.map(({ file }) => file);
}

export function detachAll() {
  waiting = [];
  news.replaceChildren();
  draw();
}

// Shows an image, or a file's name, which expands to its text. removed: if given, the handler of a Remove button.
export function fileView({ name, text, image }, removed) {
  const remove = removed ? element("button", { type: "button", class: "quiet", "aria-label": `Remove ${name}`, onclick: removed }, "Remove") : "";
  if (image) return element("div", { class: "file" }, element("img", { src: image, alt: name, title: name }), remove);
  const lines = text.trimEnd().split("\n").length;
  const size = element("small", {}, `${lines.toLocaleString("en")} line${lines === 1 ? "" : "s"}`);
  const fold = element("details", {}, element("summary", {}, element("bdi", {}, name), " ", size));
  fold.addEventListener("toggle", () => fold.append(element("pre", { tabindex: 0 }, text)), { once: true });
  return element("div", { class: "file" }, fold, remove);
}

function draw() {
  const remove = (one) => () => {
    waiting = waiting.filter((other) => other !== one);
    draw();
  };
  list.replaceChildren(...waiting.map((one) => fileView(one.file, remove(one))));
}

function attach(files) {
  news.replaceChildren();
  for (const file of files) reading = reading.then(() => read(file));
}

async function addImage(file) {
  if (waiting.filter((one) => one.file.image).length >= MAX_IMAGES) throw new Error(`A message can have ${MAX_IMAGES} images.`);
  const image = await readImage(file);
  waiting.push({ file: { name: file.name, image }, bytes: 0 });
  draw();
}

async function read(file) {
  try {
    if (isImageFile(file)) return await addImage(file);
    if (waiting.reduce((sum, { bytes }) => sum + bytes, file.size) > MOST_BYTES)
      throw new Error(`Attachments are limited to ${MOST_BYTES / 1e6} MB per message. Attach only the relevant part.`);
    const bytes = await file.arrayBuffer().catch(() => Promise.reject(new Error("It is a folder, or cannot be read.")));
    const { text } = await (await ask("/dsdp/text", bytes)).json();
    waiting.push({ file: { name: file.name, text }, bytes: file.size });
    draw();
    const characters = waiting.reduce((sum, { file }) => sum + (file.text?.length ?? 0), 0);
    if (characters > CHARACTERS_PER_TOKEN * contextLength()) {
      const limit = `the model's context of ${contextLength().toLocaleString("en")} tokens`;
      news.append(element("p", {}, `With ${file.name}, this message probably exceeds ${limit}. Attach only the relevant part.`));
    }
  } catch (fault) {
    news.append(element("p", {}, `${file.name} was not attached. ${fault.message}`));
  }
}

for (const id of ["attach", "camera"]) {
  const chooser = byId(`${id}-files`);
  byId(id).addEventListener("click", () => chooser.click());
  chooser.addEventListener("change", () => {
    attach([...chooser.files]);
    chooser.value = "";
    byId("question").focus();
  });
}
byId("question").addEventListener("paste", (event) => {
  const { files, types } = event.clipboardData;
  // Office programs copy an image of the text along with the text itself.
  if (!files.length || (types.includes("text/html") && types.includes("text/plain"))) return;
  event.preventDefault();
  attach([...files]);
});
for (const kind of ["dragover", "dragleave", "drop"])
  document.addEventListener(kind, (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault(); // otherwise the browser navigates to the file
    byId("ask").classList.toggle("dropping", kind === "dragover");
    if (kind === "drop") attach([...event.dataTransfer.files]);
  });
