// Shows the status from `dsdp up`: this machine's activity and errors, failover readiness, and other machines' web UIs.

import { byId, element, say } from "./element.js";

const NEEDS = "Requires three voters, two of which are leaders and have the model.";
let elsewhere = [];

// up: null under `dsdp serve`, whose nodes do not know whether a response would survive a machine failure.
export function showUpkeep(up) {
  elsewhere = up?.elsewhere ?? [];
  for (const id of ["doing", "models-doing"]) say(id, up?.doing && `This machine is ${up.doing} …`);
  for (const id of ["trouble", "models-trouble"]) say(id, up?.trouble);
  const survival = up?.survival.text.replace("`--commit quorum`", "“Replicate responses”");
  say("survival", survival);
  say("quorum-needs", survival ?? NEEDS);
  byId("lost").hidden = true;
}

export function showLost() {
  const places = elsewhere.map(({ machine, api, local }) => {
    const page = api.replace(/v1$/, "");
    return element("li", {}, ...(local ? [`on ${machine} itself, at ${page}`] : [element("a", { href: page }, machine), ` at ${page}`]));
  });
  const moving = element("p", {}, "Chats are stored separately for each address. To move them, use Export and Import under Chats.");
  const others = places.length ? [element("p", {}, "The web UI is also available on other machines:"), element("ul", {}, ...places), moving] : [];
  byId("lost").replaceChildren(element("p", { class: "fault" }, "The server is not responding. Retrying …"), ...others);
  byId("lost").hidden = false;
  byId("doing").hidden = byId("trouble").hidden = true;
}
