// The Export and Import buttons.

import { downloadChats, parseChats } from "./chat-export.js";
import { exportChats, importChats } from "./chat-store.js";
import { button, byId } from "./element.js";

const news = byId("chats-news");
const count = (number) => `${number} chat${number === 1 ? "" : "s"}`;

async function importAndReport(name, getChats, options) {
  news.textContent = `Importing ${name} …`;
  try {
    const chats = await getChats();
    const outcomes = await importChats(chats, options);
    const deleted = chats.filter((_, index) => outcomes[index].isDeleted);
    const numChanged = outcomes.filter(({ isChanged }) => isChanged).length;
    const numUnchanged = chats.length - numChanged - deleted.length;
    const numKeptTitles = outcomes.filter(({ keptTitle }) => keptTitle).length;
    const sentences = [
      `Imported ${numChanged} of ${chats.length} chats.`,
      numUnchanged && `${count(numUnchanged)} had nothing new.`,
      numKeptTitles && `Kept the newer name of ${count(numKeptTitles)}.`,
      deleted.length && `Skipped ${count(deleted.length)} that you deleted in this browser. `,
    ];
    const restore = () => importAndReport(name, () => deleted, { restoreDeleted: true });
    news.replaceChildren(sentences.filter(Boolean).join(" "), deleted.length ? button("Restore from the file", restore, "quiet") : "");
  } catch (error) {
    news.textContent = `Could not import ${name}: ${error.message.replace(/\.$/, "")}. Nothing was changed.`;
  }
}

byId("export").addEventListener("click", async () => downloadChats(await exportChats()));
byId("import").addEventListener("click", () => byId("file").click());
byId("file").addEventListener("change", ({ target }) => {
  const [file] = target.files;
  target.value = "";
  if (file) importAndReport(file.name, async () => parseChats(await file.text()));
});
