// Copy-to-clipboard buttons.

import { element } from "./element.js";

const SHOWN_MS = 1500;

// text(): returns what to copy. The Clipboard API needs HTTPS or localhost; elsewhere this falls back to execCommand.
export function copyButton(text, name = "Copy") {
  const button = element("button", { type: "button", class: "quiet", "aria-label": name }, "Copy");
  button.addEventListener("click", async () => {
    const done = await copy(text());
    button.textContent = done ? "Copied" : "Copy failed";
    setTimeout(() => (button.textContent = "Copy"), SHOWN_MS);
  });
  return button;
}

export async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    const field = element("textarea", { class: "unseen" });
    field.value = text;
    const focused = document.activeElement;
    (document.querySelector("dialog:modal") ?? document.body).append(field);
    field.select();
    const done = document.execCommand("copy");
    field.remove();
    focused?.focus();
    return done;
  }
}
