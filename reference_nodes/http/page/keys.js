// What the address brings behind its #, and the key of the cluster's own people.

import { useKey } from "./events.js";
import { inTab } from "./remembered.js";

const KEY = "dsdp.key";

export const brought = new URLSearchParams(location.hash.slice(1));
// Out of sight, for whoever looks at the screen.
if (location.hash) history.replaceState(null, "", location.pathname);
// An address that differs only there does not load the page anew.
addEventListener("hashchange", () => location.hash && location.reload());

export function keepKey(text) {
  useKey(text);
  inTab.set(KEY, text);
}

keepKey(brought.get("key") || (inTab.get(KEY) ?? ""));
