// Renders one user message, with its attachments and an inline editor.

import { fileView } from "./attaching.js";
import { copyButton } from "./copying.js";
import { button, element } from "./element.js";

export class QuestionView {
  // edited(text, files): called with the edited message. beside: the control that switches between its versions.
  constructor({ content: text, files = [] }, edited, beside) {
    this.text = text;
    this.files = files;
    this.edited = edited;
    const buttons = [beside, copyButton(() => text), button("Edit", () => this.edit(), "quiet edit")];
    const foot = element("footer", {}, element("p", { class: "actions" }, ...buttons));
    this.parts = [...files.map((file) => fileView(file)), text && element("p", {}, text), foot];
    this.element = element("li", { class: "question" }, ...this.parts);
  }

  edit() {
    const field = element("textarea", { "aria-label": "Your message" });
    field.value = this.text;
    const views = this.files.map((file, place) => fileView(file, () => views[place].remove()));
    const close = () => this.element.replaceChildren(...this.parts);
    const send = () => {
      const files = this.files.filter((_, place) => views[place].isConnected);
      if (field.value.trim() || files.length) this.edited(field.value, files);
    };
    field.addEventListener("keydown", (event) => {
      if (event.key === "Escape") close();
      else if (event.key === "Enter" && !event.shiftKey && !event.isComposing) send();
      else return;
      event.preventDefault();
      event.stopPropagation();
    });
    this.element.replaceChildren(
      element("div", { class: "editing" }, ...views, field, element("p", {}, button("Cancel", close), button("Send", send, "main"))),
    );
    field.focus();
  }
}
