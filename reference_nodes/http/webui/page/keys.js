// Reads the parameters in the URL fragment, and stores the admin or API key for this tab.

import { useKey } from "./events.js";
import { inTab } from "./remembered.js";

const KEY = "dsdp.key";

export const brought = new URLSearchParams(location.hash.slice(1));
// Hide the key from anyone who can see the address bar.
if (location.hash) history.replaceState(null, "", location.pathname);
// Navigating to a URL that differs only in its fragment does not reload the page, so force it.
addEventListener("hashchange", () => location.hash && location.reload());

export function keepKey(text) {
  useKey(text);
  inTab.set(KEY, text);
}

keepKey(brought.get("key") || (inTab.get(KEY) ?? ""));
