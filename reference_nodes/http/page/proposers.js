// What a guest's page calls those who propose words. It knows no machines: there is this device, and there are others.

export const THIS_DEVICE = "this device";
const BASE32 = "abcdefghijklmnopqrstuvwxyz234567";
let mine = null; // the short id of the guest; null: this is no guest's page

// id: the guest's, in hex. Answers name it by its first five bytes in base32.
export function nameProposers(id) {
  const digits = parseInt(id.slice(0, 10), 16).toString(32).padStart(8, "0");
  mine = [...digits].map((digit) => BASE32[parseInt(digit, 32)]).join("");
}

// pieces: of an answer, each [text, short id or null].
export const named = (pieces) => (mine ? pieces.map(([text, node]) => [text, node && (node === mine ? THIS_DEVICE : "the server")]) : pieces);
