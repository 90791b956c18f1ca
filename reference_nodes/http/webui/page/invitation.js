// The "Add a machine" dialog. It shows a join command only while the server holds its token open.

import { byId, withCode } from "./element.js";
import { events } from "./events.js";

const dialog = byId("invitation");
const [text, command, copy, again] = ["invitation-text", "command", "copy", "invite-again"].map(byId);
let request = new AbortController();

function withoutCommand(reason, mayRetry = true) {
  request.abort();
  text.replaceChildren(...withCode(reason));
  command.textContent = "";
  command.hidden = copy.hidden = true;
  again.hidden = !mayRetry;
}

// A frozen node or a lost network does not end the token's stream.
export function withdrawJoinCommand() {
  if (!command.hidden) withoutCommand("The server is not responding, so the command was withdrawn.");
}

async function invite() {
  withoutCommand("Creating a join token …", false);
  const { signal } = (request = new AbortController());
  try {
    for await (const event of events("/dsdp/tokens", {}, signal, null)) {
      if (event.joined) return withoutCommand(`${event.joined.name} has joined.`);
      const until = new Date(1000 * event.expires).toLocaleTimeString([], { timeStyle: "short" });
      text.textContent = `Run this on the other machine before ${until}, and keep this dialog open. The command works once.`;
      command.textContent = event.command;
      command.hidden = copy.hidden = false;
      copy.focus();
    }
    withdrawJoinCommand();
  } catch (error) {
    if (!signal.aborted) withoutCommand(error.message);
  }
}

byId("invite").addEventListener("click", () => {
  dialog.showModal();
  invite();
});
again.addEventListener("click", invite);
dialog.addEventListener("close", () => dialog.open || withoutCommand(""));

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
