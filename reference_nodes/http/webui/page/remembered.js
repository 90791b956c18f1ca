// Wrappers for localStorage and sessionStorage. If storage is denied or full, values stay in memory until the page closes.

import { scoped } from "./base-url.js";

function shelf(storage) {
  const unsaved = new Map();
  return {
    // Returns null if there is no value.
    get(name) {
      if (unsaved.has(name)) return unsaved.get(name);
      try {
        return globalThis[storage].getItem(scoped(name));
      } catch {
        return null;
      }
    },
    // null deletes the value. Returns whether the browser stored the change.
    set(name, text) {
      try {
        if (text === null) globalThis[storage].removeItem(scoped(name));
        else globalThis[storage].setItem(scoped(name), text);
        unsaved.delete(name);
        return true;
      } catch {
        unsaved.set(name, text);
        return false;
      }
    },
  };
}

export const inBrowser = shelf("localStorage");
export const inTab = shelf("sessionStorage");
