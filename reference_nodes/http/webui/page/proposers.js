// Drafter names in guest mode. A guest cannot see the cluster's machines, so a drafter is "this device" or "the server".

export const THIS_DEVICE = "this device";
const BASE32 = "abcdefghijklmnopqrstuvwxyz234567";
let mine = null; // the guest's short id; null outside guest mode

// id: the guest's id in hex. Responses identify it by its first five bytes in base32.
export function nameProposers(id) {
  const digits = parseInt(id.slice(0, 10), 16).toString(32).padStart(8, "0");
  mine = [...digits].map((digit) => BASE32[parseInt(digit, 32)]).join("");
}

// Maps a response's pieces, each [text, short id or null], to these names.
export const named = (pieces) => (mine ? pieces.map(([text, node]) => [text, node && (node === mine ? THIS_DEVICE : "the server")]) : pieces);
