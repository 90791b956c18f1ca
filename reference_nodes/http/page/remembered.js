// Small things that this browser remembers. One that refuses its storage, or has no room left, has them until the page is left.

function shelf(storage) {
  const unsaved = new Map();
  return {
    // Returns null where there is none.
    get(name) {
      if (unsaved.has(name)) return unsaved.get(name);
      try {
        return globalThis[storage].getItem(name);
      } catch {
        return null;
      }
    },
    // Null forgets it. Returns whether the browser has taken it.
    set(name, text) {
      try {
        if (text === null) globalThis[storage].removeItem(name);
        else globalThis[storage].setItem(name, text);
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
