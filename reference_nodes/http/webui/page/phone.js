// The "Add a phone" dialog with its QR code, and the list of guests.

import { copyButton } from "./copying.js";
import { button, byId, element, say, shape } from "./element.js";
import { logEvent, showError } from "./event-log.js";
import { ask } from "./events.js";

const QUIET_ZONE = 4; // modules of white around a QR code, which scanners need
const dialog = byId("phone");
const rows = new Map(); // by a guest's id: { item, name, doing }
let first = true;
let expiry = null; // timer, while a QR code is shown
let shownInvitation = null; // { id, instance }, while a QR code is shown

// ---------------------------------------------------------------- the QR code

async function invite() {
  withoutCode("Creating a QR code …", false);
  try {
    const { id, instance, address, expires, code } = await (await ask("/dsdp/guests", {})).json();
    const until = new Date(1000 * expires).toLocaleTimeString([], { timeStyle: "short" });
    say("phone-text", `Scan this with the phone's camera before ${until}. It admits one device as a guest, which sees only its own chats.`);
    draw(code);
    shownInvitation = { id, instance };
    byId("phone-address").textContent = address;
    byId("phone-plain").hidden = !address.startsWith("http:");
    byId("phone-code").hidden = false;
    expiry = setTimeout(() => withoutCode("This QR code has expired."), 1000 * expires - Date.now());
  } catch (fault) {
    withoutCode(fault.message);
  }
}

function withoutCode(text, again = true) {
  clearTimeout(expiry);
  shownInvitation = null;
  say("phone-text", text);
  byId("phone-code").hidden = true;
  byId("phone-again").hidden = !again;
}

// A code works only until its node restarts. instance: identifies the node's current run; null if it is not responding.
export function checkQrCode(instance) {
  if (!shownInvitation || shownInvitation.instance === instance) return;
  withoutCode(instance ? "The node has restarted, so this QR code no longer works." : "The server is not responding, so this QR code was withdrawn.");
}

// Always black on white, even in dark mode: some scanners cannot read inverted codes.
function draw(code) {
  const side = code.length + 2 * QUIET_ZONE;
  const dots = code.flatMap((row, y) => row.map((dark, x) => (dark ? `M${x + QUIET_ZONE} ${y + QUIET_ZONE}h1v1h-1z` : "")));
  byId("code").setAttribute("viewBox", `0 0 ${side} ${side}`);
  byId("code").replaceChildren(shape("rect", { width: side, height: side, fill: "#fff" }), shape("path", { d: dots.join(""), fill: "#000" }));
}

byId("invite-phone").addEventListener("click", () => {
  dialog.showModal();
  invite();
});
byId("phone-again").addEventListener("click", invite);
byId("phone-address").after(copyButton(() => byId("phone-address").textContent, "Copy link"));

// ---------------------------------------------------------------- the guest list

// guests: from the cluster event; null without the admin key. Rows are updated in place, so a click is never lost.
export function showGuests(guests) {
  const now = new Map((guests ?? []).map((guest) => [guest.id, guest]));
  for (const [id, { item }] of rows)
    if (!now.has(id)) {
      item.remove();
      rows.delete(id);
    }
  for (const [id, { name, linked, answers, invitation }] of now) {
    if (!rows.has(id)) {
      rows.set(id, row(id));
      if (!first) logEvent(`${name} joined as a guest.`);
    }
    // A guest who used another code leaves the one on screen valid.
    if (invitation && invitation === shownInvitation?.id) withoutCode(`${name} has joined.`);
    rows.get(id).name.textContent = name;
    rows.get(id).doing.textContent = `${linked ? "available to draft" : "not drafting"}, ${answers} response${answers === 1 ? "" : "s"}`;
  }
  first = guests === null;
  byId("guests-part").hidden = !rows.size;
}

// A removed guest needs a new QR code, so the first click only asks for confirmation.
function row(id) {
  const [name, doing, actions] = [element("bdi"), element("small"), element("p", { class: "actions" })];
  const show = (...buttons) => {
    actions.replaceChildren(...buttons);
    buttons.at(-1).focus();
  };
  const remove = () =>
    ask(`/dsdp/guests/${id}`, undefined, undefined, "DELETE").catch((error) => showError(`${name.textContent} was not removed. ${error.message}`));
  const confirm = () => show(button("Confirm removal", remove, "quiet fault"), button("Cancel", () => show(start), "quiet"));
  const start = button("Remove", confirm, "quiet");
  actions.append(start);
  const item = element("li", {}, element("span", {}, name, doing), actions);
  byId("guests").append(item);
  return { item, name, doing };
}
