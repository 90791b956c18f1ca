// The newest text stays in sight, unless somebody reads further up.

import { byId } from "./element.js";

const NEAR = 40;
const talk = byId("talk");
let following = true;
let due = false;
let place = 0;

export function follow(always = false) {
  following ||= always;
  if (always) place = 0; // a chat that is drawn anew may be shorter, and that is nobody scrolling up
  if (!following || due) return;
  due = true; // once for all that is new in a picture: it makes the browser measure the page
  requestAnimationFrame(() => {
    due = false;
    if (following) talk.scrollTop = talk.scrollHeight;
  });
}

talk.addEventListener("scroll", () => {
  // Text that was out of sight may turn out longer: only somebody who scrolls up wants to stay.
  const up = talk.scrollTop < place;
  place = talk.scrollTop;
  following = talk.scrollHeight - place - talk.clientHeight < NEAR || (following && !up);
  byId("to-end").hidden = following;
});
// A phone's keyboard takes half of the window.
const sizes = new ResizeObserver(() => follow());
for (const part of [talk, ...talk.children]) sizes.observe(part);
byId("to-end").addEventListener("click", () => follow(true));
