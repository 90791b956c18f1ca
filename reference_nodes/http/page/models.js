// Which models answer, which could, and which one is the cluster's.

import { copyButton } from "./copying.js";
import { button, byId, element, size } from "./element.js";
import { ask, events } from "./events.js";

const target = byId("target");
const [fetching, wanted, news] = ["fetch", "fetch-name", "fetch-news"].map(byId);
let up = null; // what `dsdp up` says; null under `dsdp serve`
let listed = []; // as /v1/models has them
let seen = ""; // what that list was made for
let picked = ""; // by somebody; the list shows its first entry without that too

// The model that the next question goes to. Without a choice it is the cluster's, also when that becomes another one.
export const chosen = () => target.value || up?.model || "";

// event: of the cluster.
export async function followModels(event) {
  up = event.up;
  const verifiers = event.cluster?.nodes.filter((node) => node.roles.includes("verifier")).map((node) => node.models);
  const now = JSON.stringify([verifiers, event.offered, up?.model, up?.loadable]);
  if (now === seen) return;
  listed = (await (await ask("/v1/models")).json()).data;
  seen = now;
  const before = up ? picked : target.value;
  const usual = up?.model ? [element("option", { value: "" }, "the cluster's model")] : [];
  const names = new Set(listed.map(({ id }) => id));
  if (up && before) names.add(before); // Its machine may be away for a while: no other model answers in its place.
  target.replaceChildren(...usual, ...[...names].map((name) => element("option", { value: name, selected: name === before }, name)));
  byId("targets").hidden = names.size < 2;
  showChosen();
  if (byId("models").open) list();
}

// A phone has no room for the organisation that a name begins with.
function showChosen(model = chosen()) {
  const [, owner = "", name] = model.match(/^([^/]*\/)?(.*)$/s);
  byId("model").replaceChildren(element("span", { class: "roomy" }, owner), name || "Models");
}

// A guest has no choice, and its questions name no model.
export function showOnly(model) {
  showChosen(model ?? "No model answers now");
  byId("model").disabled = true;
}

function pick(name) {
  target.value = picked = name;
  showChosen();
}
target.addEventListener("change", () => pick(target.value));

// What a question waits for whose model is not loaded; else an empty text.
export const loadingText = () =>
  up && chosen() && !listed.some(({ id, status }) => id === chosen() && status.value === "loaded") ? `waiting for ${chosen()} to be loaded …` : "";

byId("model").addEventListener("click", () => {
  byId("models-text").replaceChildren("…");
  byId("models").showModal();
  list();
});

async function list() {
  try {
    const { served, loadable, here, suggested } = await (await ask("/dsdp/models")).json();
    byId("models-text").replaceChildren(answering(served, loadable, here), ...others(here));
    fetching.hidden = !here; // which only those are told who may change the cluster
    byId("suggested").replaceChildren(...suggested.map(suggestion));
  } catch (fault) {
    byId("models-text").replaceChildren(fault.message);
  }
}

function answering(served, loadable, here) {
  const names = [...served, ...loadable].sort((a, b) => (b === up?.model) - (a === up?.model));
  const rows = names.map((name) => {
    const use = () => {
      pick(name === up?.model ? "" : name);
      byId("models").close();
    };
    const stored = here?.find(({ listed }) => listed === name);
    const facts = [name === up?.model && "the cluster's model", loadable.includes(name) ? "loads when asked" : up && "loaded", stored && size(stored.bytes)];
    return element(
      "li",
      {},
      element("span", {}, element("b", {}, name), element("small", {}, facts.filter(Boolean).join(", "))),
      name === chosen() ? element("small", {}, "answers you") : button("Use", use),
      up && here && name !== up.model ? wishing(stored?.name ?? name) : "",
    );
  });
  return element("ul", {}, ...(rows.length ? rows : [element("li", {}, "No model is served now.")]));
}

function others(here) {
  if (!here) return [];
  const rows = here
    .filter(({ listed }) => !listed)
    .map(({ name, bytes }) => element("li", {}, element("span", {}, name, element("small", {}, size(bytes))), up ? wishing(name) : command(name)));
  if (!rows.length) return [element("p", { class: "hint" }, "No other one is on this machine.")];
  const how = up ? "" : " End the node here and start it with the command that is copied, and that one answers.";
  return [element("p", { class: "hint" }, `Also on this machine.${how}`), element("ul", {}, ...rows)];
}

const command = (name) =>
  copyButton(() => `dsdp up --model ${/^[\w./:-]+$/.test(name) ? name : `'${name.replaceAll("'", "'\\''")}'`}`, `Copy the command for ${name}`);

// How far it is, and what goes wrong later, comes with the cluster's events.
const wishing = (name) =>
  button("Make it the cluster's", async () => {
    try {
      await ask("/dsdp/wish", { name });
      news.textContent = "";
      pick("");
      list();
      byId("models").scrollTop = 0;
    } catch (fault) {
      news.textContent = fault.message;
      news.scrollIntoView();
    }
  });

const suggestion = ({ name, bytes }) =>
  button(`${name}, ${size(bytes)}`, () => {
    wanted.value = name;
    wanted.focus();
  });

// It goes on at the server when this is closed, and asking again shows how far it is.
fetching.addEventListener("submit", async (event) => {
  event.preventDefault();
  const closed = new AbortController();
  byId("models").addEventListener("close", () => closed.abort(), { once: true });
  const name = wanted.value.trim();
  news.textContent = `Looking for ${name} …`;
  try {
    for await (const { said, stage, done, total, model } of events("/dsdp/models", { name }, closed.signal, true)) {
      if (said) news.textContent = said;
      if (stage) news.textContent = `${name}: ${stage}, ${far(done, total)}`;
      if (!model) continue;
      news.textContent = `${name} is on this machine now.`;
      wanted.value = "";
      await list();
    }
  } catch (fault) {
    news.textContent = fault.name === "AbortError" ? "" : fault.message;
  }
});

const far = (done, total) => `${Math.round((100 * done) / (total || 1))} %${total > 1e7 ? ` of ${size(total)}` : ""}`;
