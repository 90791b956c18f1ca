// "Add a phone", and the guests who have come that way.

import { happened } from "./cluster.js";
import { copyButton } from "./copying.js";
import { button, byId, element, say, shape } from "./element.js";
import { ask } from "./events.js";

const QUIET_ZONE = 4; // modules of white around a QR code, which scanners need
const dialog = byId("phone");
const rows = new Map(); // by a guest's id: { item, name, doing }
let first = true;
let expiry = null; // while a code is shown

// ---------------------------------------------------------------- the code

async function invite() {
  withoutCode("Making a code …", false);
  try {
    const { address, expires, code } = await (await ask("/dsdp/guests", {})).json();
    const until = new Date(1000 * expires).toLocaleTimeString([], { timeStyle: "short" });
    say("phone-text", `Scan this with the phone's camera before ${until}. It lets one device in, as a guest who sees its own chats alone.`);
    draw(code);
    byId("phone-address").textContent = address;
    byId("phone-plain").hidden = !address.startsWith("http:");
    byId("phone-code").hidden = false;
    expiry = setTimeout(() => withoutCode("This code has expired."), 1000 * expires - Date.now());
  } catch (fault) {
    withoutCode(fault.message);
  }
}

function withoutCode(text, again = true) {
  clearTimeout(expiry);
  say("phone-text", text);
  byId("phone-code").hidden = true;
  byId("phone-again").hidden = !again;
}

// Black on white, whatever the page's colours are: not every scanner reads the inverse.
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
byId("phone-address").after(copyButton(() => byId("phone-address").textContent, "Copy the address"));

// ---------------------------------------------------------------- who has come

// guests: of the cluster's event; null without the page's key. Rows stay, since somebody may be about to click in one.
export function showGuests(guests) {
  const now = new Map((guests ?? []).map((guest) => [guest.id, guest]));
  for (const [id, { item }] of rows)
    if (!now.has(id)) {
      item.remove();
      rows.delete(id);
    }
  for (const [id, { name, linked, answers }] of now) {
    if (!rows.has(id)) {
      rows.set(id, row(id));
      if (!first) welcome(name);
    }
    rows.get(id).name.textContent = name;
    rows.get(id).doing.textContent = `${linked ? "drafts now" : "does not draft now"}, ${answers} answer${answers === 1 ? "" : "s"}`;
  }
  first = guests === null;
  byId("guests-part").hidden = !rows.size;
}

function welcome(name) {
  happened(`${name} has come as a guest.`);
  if (dialog.open) withoutCode(`${name} has come.`);
}

// Who was put out needs a new code: the first click only asks.
function row(id) {
  const [name, doing] = [element("bdi"), element("small")];
  const putOut = () => ask(`/dsdp/guests/${id}`, undefined, undefined, "DELETE").catch((fault) => happened(fault.message, true));
  const sure = button("Really put out", putOut, "quiet fault");
  const askAgain = () => {
    asking.replaceWith(sure);
    sure.focus();
  };
  const asking = button("Put out", askAgain, "quiet");
  const item = element("li", {}, element("span", {}, name, doing), asking);
  byId("guests").append(item);
  return { item, name, doing };
}
