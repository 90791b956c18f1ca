// What `dsdp up` says of the cluster: what this machine is busy with, what an answer outlives, where else a page is.

import { byId, element, say } from "./element.js";

const NEEDS = "It takes three machines that vote, of which two lead and have the model.";
let elsewhere = [];

// up: null under `dsdp serve`, whose nodes do not know whether an answer would outlive a machine.
export function showUpkeep(up) {
  elsewhere = up?.elsewhere ?? [];
  for (const id of ["doing", "models-doing"]) say(id, up?.doing && `This machine is ${up.doing} …`);
  for (const id of ["trouble", "models-trouble"]) say(id, up?.trouble);
  const survival = up?.survival.text.replace("`--commit quorum`", "“Go on if a machine dies”");
  say("survival", survival);
  say("quorum-needs", survival ?? NEEDS);
  byId("quorum-text").textContent = up?.survival.safe ? "Go on if a machine dies" : "Try to go on if a machine dies";
  byId("lost").hidden = true;
}

export function showLost() {
  const places = elsewhere.map(({ machine, api, local }) => {
    const page = api.replace(/v1$/, "");
    return element("li", {}, ...(local ? [`on ${machine} itself, at ${page}`] : [element("a", { href: page }, machine), ` at ${page}`]));
  });
  const moving = element("p", {}, "Each page has its own chats. Export and Import, under Chats, take them along.");
  const others = places.length ? [element("p", {}, "Other machines of the cluster have this page too:"), element("ul", {}, ...places), moving] : [];
  byId("lost").replaceChildren(element("p", { class: "fault" }, "This page's machine does not answer. Trying again …"), ...others);
  byId("lost").hidden = false;
  byId("doing").hidden = byId("trouble").hidden = true;
}
