// One question on the page, which can be put differently.

import { copyButton } from "./copying.js";
import { button, element } from "./element.js";

export class QuestionView {
  // edited(text): it is to be put this way. beside: leads to what else was asked in its place.
  constructor(text, edited, beside) {
    this.text = text;
    this.edited = edited;
    this.bubble = element("p", {}, text);
    const buttons = [beside, copyButton(() => text), button("Edit", () => this.edit(), "quiet edit")];
    this.foot = element("footer", {}, element("p", { class: "actions" }, ...buttons));
    this.element = element("li", { class: "question" }, this.bubble, this.foot);
  }

  edit() {
    const field = element("textarea", { "aria-label": "Your message" });
    field.value = this.text;
    const close = () => this.element.replaceChildren(this.bubble, this.foot);
    const send = () => field.value.trim() && this.edited(field.value);
    field.addEventListener("keydown", (event) => {
      if (event.key === "Escape") close();
      else if (event.key === "Enter" && !event.shiftKey && !event.isComposing) send();
      else return;
      event.preventDefault();
      event.stopPropagation();
    });
    this.element.replaceChildren(
      element("div", { class: "editing" }, field, element("p", {}, button("Cancel", close), button("Send", send, "main"))),
    );
    field.focus();
  }
}
