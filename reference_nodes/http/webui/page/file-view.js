// Renders an attachment, which is { name, text } or { name, image: a data URL }.

import { element } from "./element.js";

// Shows an image, or a file's name, which expands to its text. onRemove: if given, the handler of a Remove button.
export function fileView({ name, text, image }, onRemove) {
  const remove = onRemove ? element("button", { type: "button", class: "quiet", "aria-label": `Remove ${name}`, onclick: onRemove }, "Remove") : "";
  if (image) return element("div", { class: "file" }, element("img", { src: image, alt: name, title: name }), remove);
  const lines = text.trimEnd().split("\n").length;
  const size = element("small", {}, `${lines.toLocaleString("en")} line${lines === 1 ? "" : "s"}`);
  const fold = element("details", {}, element("summary", {}, element("bdi", {}, name), " ", size));
  fold.addEventListener("toggle", () => fold.append(element("pre", { tabindex: 0 }, text)), { once: true });
  return element("div", { class: "file" }, fold, remove);
}
