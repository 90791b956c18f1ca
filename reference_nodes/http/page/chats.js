// The chat list sidebar: search, rename, delete, export and import.

import { textOf } from "./branches.js";
import { button, byId, element } from "./element.js";
import { onKept } from "./keeping.js";
import { all, find, remove, save } from "./store.js";
import { begin, lastOpen, openNow } from "./talk.js";
import { readChats, writeChats } from "./transfer.js";

const AROUND = 30; // characters of context on each side of a search match
const wide = matchMedia("(min-width: 76rem)");
const [panel, list, search, news] = ["chats", "chat-list", "search", "chats-news"].map(byId);
const known = new Map(); // by id: { id, title, at, text }

function learn(chat) {
  const text = [chat.title, ...chat.messages.map(textOf)].join("\n");
  known.set(chat.id, { id: chat.id, title: chat.title || "Untitled", at: chat.at, text });
}

function draw() {
  const wanted = search.value.trim().toLowerCase();
  const found = [...known.values()].filter(({ text }) => text.toLowerCase().includes(wanted)).sort((a, b) => b.at - a.at);
  const none = known.size ? "No results." : "No chats yet.";
  list.replaceChildren(...(found.length ? found.map((chat) => row(chat, wanted)) : [element("li", { class: "hint" }, none)]));
}

function row(chat, wanted) {
  const open = element(
    "button",
    { type: "button", class: "name", "aria-current": chat.id === openNow() && "true", onclick: () => show(chat.id) },
    element("span", {}, chat.title),
    element("small", {}, wanted ? around(chat.text, wanted) : new Date(chat.at).toLocaleDateString()),
  );
  const item = element("li", {}, open);
  const rename = button("Rename", () => item.replaceChildren(renaming(chat)), "quiet");
  item.append(element("span", { class: "actions" }, rename, dropping(chat)));
  return item;
}

function around(text, wanted) {
  const at = text.toLowerCase().indexOf(wanted);
  return `… ${text.slice(Math.max(0, at - AROUND), at + wanted.length + AROUND)} …`;
}

async function show(id) {
  if (panel.matches(":modal")) panel.close();
  begin(await find(id));
  draw();
}

function renaming(chat) {
  const field = element("input", { value: chat.title, "aria-label": "Chat name" });
  const end = async (event) => {
    if (event.type === "keydown" && event.key !== "Enter" && event.key !== "Escape") return;
    event.preventDefault();
    event.stopPropagation();
    field.onblur = null;
    const title = field.value.trim();
    if (title && event.key !== "Escape") await rename(chat.id, title);
    draw();
  };
  field.addEventListener("keydown", end);
  field.onblur = end;
  requestAnimationFrame(() => field.select());
  return field;
}

async function rename(id, title) {
  const chat = await find(id);
  chat.title = title;
  await save(chat);
  learn(chat);
}

// Deleting cannot be undone, so the first click only asks for confirmation.
function dropping(chat) {
  const ask = button("Delete", () => ask.replaceWith(sure), "quiet");
  const sure = button(
    "Confirm delete",
    async () => {
      await remove(chat.id);
      known.delete(chat.id);
      if (chat.id === openNow()) begin();
      draw();
    },
    "quiet fault",
  );
  return ask;
}

// ---------------------------------------------------------------- sidebar on wide screens, modal on narrow ones

function unfold() {
  if (panel.open) return;
  if (wide.matches) panel.show();
  else panel.showModal();
  draw();
}

wide.addEventListener("change", () => {
  panel.close();
  if (wide.matches) unfold();
});
byId("open-chats").addEventListener("click", () => (panel.open ? panel.close() : unfold()));
byId("close-chats").addEventListener("click", () => panel.close());
search.addEventListener("input", draw);
byId("new-chat").addEventListener("click", draw); // no stored chat is selected now
onKept((chat) => {
  learn(chat);
  if (panel.open && !list.querySelector("input")) draw();
});

// ---------------------------------------------------------------- export and import

byId("export").addEventListener("click", async () => writeChats(await all()));
byId("import").addEventListener("click", () => byId("file").click());
byId("file").addEventListener("change", async ({ target }) => {
  const [file] = target.files;
  target.value = "";
  if (!file) return;
  try {
    const found = readChats(await file.text());
    const fresh = found.filter((chat) => !(known.get(chat.id)?.at >= chat.at));
    await Promise.all(fresh.map(save));
    fresh.forEach(learn);
    news.textContent = `Imported ${fresh.length} of ${found.length} chats.`;
    draw();
  } catch (fault) {
    news.textContent = `Could not import ${file.name}: ${fault.message}`;
  }
});

// ---------------------------------------------------------------- page load

export async function openChats() {
  const focused = document.activeElement;
  if (wide.matches) panel.show(); // this steals the focus
  (focused === document.body ? byId("question") : focused).focus();
  const last = lastOpen();
  try {
    (await all()).forEach(learn);
    const chat = known.has(last) && (await find(last));
    if (chat && lastOpen() === last) begin(chat); // unless the user has sent a message meanwhile
  } catch (fault) {
    news.textContent = `This browser cannot store chats: ${fault.message}`;
  }
  if (panel.open) draw();
}
