// Files attached to the next message by file picker, camera, drop or paste. They are stored as drafts of their chat.

import { addDraftFile } from "./chat-actions.js";
import { setDraft } from "./chat-changes.js";
import { button, byId, element, withCode } from "./element.js";
import { ask } from "./events.js";
import { fileView } from "./file-view.js";
import { isImageFile, readImage } from "./images.js";
import { contextLength } from "./models.js";
import { onOpenChatChange, openChat } from "./open-chat.js";
import { onFeaturesChange, noImagesText, readsImages } from "./settings.js";

const MAX_TEXT_BYTES = 2e6; // per message: about 500,000 tokens, and half of the server's body limit
const MAX_IMAGES = 16; // per message
const CHARACTERS_PER_TOKEN = 5; // a high estimate, to avoid false warnings
let rejections = []; // why files were not attached
let reading = null; // resolves when all files have been read
let shown = { open: null, names: "", messages: "" };

// Returns the attached files as [draft name, file].
export const attachedFiles = (open = openChat()) => [...open.drafts].filter(([name]) => name.startsWith("file:")).sort(([a], [b]) => (a < b ? -1 : 1));

// Returns null if no file is being read. Otherwise resolves to whether all of them were attached.
export function filesBeingRead() {
  const numRejected = rejections.length;
  return reading?.then(() => rejections.length <= numRejected) ?? null;
}

export function clearRejections() {
  rejections = [];
  render();
}

function contextWarning() {
  let numCharacters = 0;
  const [, file] = attachedFiles().find(([, { text = "" }]) => (numCharacters += text.length) > CHARACTERS_PER_TOKEN * contextLength()) ?? [];
  if (!file) return "";
  const limit = `the model's context of ${contextLength().toLocaleString("en")} tokens`;
  return `With ${file.name}, this message probably exceeds ${limit}. Attach only the relevant part.`;
}

function render() {
  const open = openChat();
  if (open !== shown.open) rejections = [];
  const files = attachedFiles();
  const names = files.map(([name]) => name).join();
  const remove = (name) => () => {
    rejections = [];
    open.change(setDraft(name, null));
  };
  if (open !== shown.open || names !== shown.names) byId("attached").replaceChildren(...files.map(([name, file]) => fileView(file, remove(name))));
  const texts = [...rejections, contextWarning()].filter(Boolean);
  const imageText = !readsImages() && files.some(([, { image }]) => image) && noImagesText();
  const messages = JSON.stringify([texts, imageText]);
  if (messages !== shown.messages) byId("attach-news").replaceChildren(...texts.map((text) => element("p", {}, text)), imageText ? imageWarning(imageText) : "");
  shown = { open, names, messages };
}
onOpenChatChange(render);
onFeaturesChange(render);

// Sending stays possible, because a machine that reads images may have joined since.
function imageWarning(text) {
  const choose = byId("model").disabled ? "" : button("Choose another model", () => byId("model").click(), "quiet");
  return element("p", {}, ...withCode(text), " ", choose);
}

function attach(files) {
  clearRejections();
  const open = openChat();
  const done = files.reduce((previous, file) => previous.then(() => read(open, file)), reading ?? Promise.resolve());
  const all = (reading = done.then(() => reading === all && (reading = null)));
}

async function read(open, file) {
  const others = attachedFiles(open).map(([, other]) => other);
  try {
    addDraftFile(open, { name: file.name, ...(await (isImageFile(file) ? imageOf(file, others) : textOf(file, others))) });
  } catch (error) {
    rejections.push(`${file.name} was not attached. ${error.message}`);
    render();
  }
}

async function imageOf(file, others) {
  if (others.filter(({ image }) => image).length >= MAX_IMAGES) throw new Error(`A message can have ${MAX_IMAGES} images.`);
  return { image: await readImage(file) };
}

async function textOf(file, others) {
  if (new Blob([file, ...others.map(({ text = "" }) => text)]).size > MAX_TEXT_BYTES)
    throw new Error(`Attachments are limited to ${MAX_TEXT_BYTES / 1e6} MB per message. Attach only the relevant part.`);
  const bytes = await file.arrayBuffer().catch(() => Promise.reject(new Error("It is a folder, or cannot be read.")));
  const { text } = await (await ask("/dsdp/text", bytes)).json();
  return { text };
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
