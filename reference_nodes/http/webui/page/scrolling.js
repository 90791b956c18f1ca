// Auto-scrolls to the newest text, unless the user has scrolled up.

import { byId } from "./element.js";

const NEAR = 40;
const talk = byId("talk");
let following = true;
let due = false;
let place = 0;

export function follow(always = false) {
  following ||= always;
  if (always) place = 0; // a redrawn chat may be shorter, which must not count as scrolling up
  if (!following || due) return;
  due = true; // scroll once per frame, because it forces a layout
  requestAnimationFrame(() => {
    due = false;
    if (following) talk.scrollTop = talk.scrollHeight;
  });
}

talk.addEventListener("scroll", () => {
  // Off-screen text may grow when it is laid out, so only an upward scroll stops the auto-scrolling.
  const up = talk.scrollTop < place;
  place = talk.scrollTop;
  following = talk.scrollHeight - place - talk.clientHeight < NEAR || (following && !up);
  byId("to-end").hidden = following;
});
// Also follow on resize: a phone's keyboard takes half of the window.
const sizes = new ResizeObserver(() => follow());
for (const part of [talk, ...talk.children]) sizes.observe(part);
byId("to-end").addEventListener("click", () => follow(true));
