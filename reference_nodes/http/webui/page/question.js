// Renders one user message, with its attachments and an inline editor.

import { copyButton } from "./copying.js";
import { button, element } from "./element.js";
import { fileView } from "./file-view.js";

export class QuestionView {
  // switcher: the control for its versions. onSend(text, files): sends the edited message, and returns whether it did.
  // draft: the text of an unsent edit, if any. onDraft(text): stores that text, or deletes it if null.
  constructor({ content: text, files = [] }, { switcher, onSend, draft, onDraft }) {
    Object.assign(this, { text, files, onSend, onDraft });
    const buttons = [switcher, copyButton(() => text), button("Edit", () => this.edit(), "quiet edit")];
    const foot = element("footer", {}, element("p", { class: "actions" }, ...buttons));
    this.parts = [...files.map((file) => fileView(file)), text && element("p", {}, text), foot];
    this.element = element("li", { class: "question" }, ...this.parts);
    if (draft !== undefined) this.edit(draft);
  }

  edit(text = this.text) {
    const field = element("textarea", { "aria-label": "Your message", oninput: () => this.onDraft(field.value) });
    field.value = text;
    const views = this.files.map((file, place) => fileView(file, () => views[place].remove()));
    const close = () => this.element.replaceChildren(...this.parts);
    const cancel = () => {
      this.onDraft(null);
      close();
    };
    const send = () => {
      const files = this.files.filter((_, place) => views[place].isConnected);
      if ((field.value.trim() || files.length) && this.onSend(field.value, files)) close();
    };
    field.addEventListener("keydown", (event) => {
      if (event.isComposing) return;
      if (event.key === "Escape") cancel();
      else if (event.key === "Enter" && !event.shiftKey) send();
      else return;
      event.preventDefault();
      event.stopPropagation();
    });
    this.element.replaceChildren(
      element("div", { class: "editing" }, ...views, field, element("p", {}, button("Cancel", cancel), button("Send", send, "main"))),
    );
    field.focus();
  }
}
