// The settings that new chats start with, and the preferences that apply to all chats.

import { inBrowser } from "./remembered.js";

const KEY = "dsdp.settings";

// Always read again, because another tab may have changed them.
function load() {
  try {
    return { ...JSON.parse(inBrowser.get(KEY)) };
  } catch {
    return {};
  }
}

export function defaultSettings() {
  const { colours: _, ...settings } = load();
  return settings;
}

// Returns whether the browser stored them.
export const setDefaultSettings = (settings) => inBrowser.set(KEY, JSON.stringify({ ...settings, colours: load().colours }));

export const showsColors = () => Boolean(load().colours);
export const setShowsColors = (colours) => inBrowser.set(KEY, JSON.stringify({ ...load(), colours }));
