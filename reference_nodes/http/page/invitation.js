// The "Add a machine" dialog: shows a join command whose token is valid while the dialog is open.

import { byId, withCode } from "./element.js";
import { events } from "./events.js";

const dialog = byId("invitation");
const text = byId("invitation-text");
const command = byId("command");
const copy = byId("copy");

byId("invite").addEventListener("click", async () => {
  const closed = new AbortController();
  dialog.addEventListener("close", () => closed.abort(), { once: true });
  text.textContent = "Creating a join token …";
  command.hidden = copy.hidden = true;
  dialog.showModal();
  try {
    for await (const event of events("/dsdp/tokens", {}, closed.signal, true)) {
      if (event.command) {
        const until = new Date(1000 * event.expires).toLocaleTimeString([], { timeStyle: "short" });
        text.textContent = `Run this on the other machine before ${until}, and keep this dialog open. The command works once.`;
        command.textContent = event.command;
        command.hidden = copy.hidden = false;
        copy.focus();
      }
      if (event.joined) {
        text.textContent = `${event.joined.name} has joined.`;
        command.hidden = copy.hidden = true;
      }
    }
  } catch (fault) {
    if (fault.name !== "AbortError") text.replaceChildren(...withCode(fault.message));
  }
});

copy.addEventListener("click", async () => {
  try {
    await navigator.clipboard.writeText(command.textContent);
    copy.textContent = "Copied";
  } catch {
    // Browsers deny clipboard access without HTTPS: select the text instead.
    getSelection().selectAllChildren(command);
  }
  setTimeout(() => (copy.textContent = "Copy"), 2000);
});
