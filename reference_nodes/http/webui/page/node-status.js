// The notices above the message field: what this node is doing, why it cannot answer, or that it cannot be reached.

import { byId, element, say, withCode } from "./element.js";
import { showError } from "./event-log.js";

const QUORUM_NEEDS = "Requires three voters, two of which are leaders and have the model.";
let elsewhere = [];

// up: null under `dsdp serve`, whose nodes do not know whether a response would survive a machine failure.
export function showNodeStatus({ up, status }) {
  elsewhere = up?.elsewhere ?? [];
  const trouble = status.ready || up?.doing ? up?.trouble : [status.headline, ...status.problems].join(" ");
  for (const id of ["doing", "models-doing"]) say(id, up?.doing && `This machine is ${up.doing} …`);
  for (const id of ["trouble", "models-trouble"]) say(id, trouble);
  say("quorum-needs", up?.survival.text.replace("`--commit quorum`", "“Replicate responses”") ?? QUORUM_NEEDS);
  if (up?.failed_change) showError(up.failed_change.text, up.failed_change.id);
  byId("lost").hidden = true;
}

// text: why there is no status. remedy: an element, or by default links to the other machines' web UIs.
export function showDisconnected(text, remedy) {
  const places = elsewhere.map(({ machine, api, local }) => {
    const page = api.replace(/v1$/, "");
    return element("li", {}, ...(local ? [`on ${machine} itself, at ${page}`] : [element("a", { href: page }, machine), ` at ${page}`]));
  });
  const moving = element("p", {}, "Chats are stored separately for each address. To move them, use Export and Import under Chats.");
  const others = places.length ? [element("p", {}, "The web UI was also available on other machines:"), element("ul", {}, ...places), moving] : [];
  byId("lost").replaceChildren(element("p", { class: "fault" }, ...withCode(text)), ...(remedy ? [remedy] : others));
  byId("lost").hidden = false;
  for (const id of ["doing", "models-doing", "trouble", "models-trouble"]) say(id, "");
  say("quorum-needs", QUORUM_NEEDS);
}
