// The model picker and the Models dialog: select a model, set the cluster's default, and download models.

import { copyButton } from "./copying.js";
import { button, byId, element, size, withCode } from "./element.js";
import { ask, events } from "./events.js";

const target = byId("target");
const [fetching, wanted, news] = ["fetch", "fetch-name", "fetch-news"].map(byId);
let up = null; // the status from `dsdp up`; null under `dsdp serve`
let listed = []; // the entries of /v1/models
let seen = ""; // the cluster state for which `listed` was fetched
let picked = ""; // the user's explicit choice; without one, the picker shows its first entry

// Returns the model for the next message. Without an explicit choice, this follows the cluster's default.
export const chosen = () => target.value || up?.model || "";

// Registers a listener for changes of the chosen model or its availability.
const listeners = [];
export const onModelChange = (listener) => listeners.push(listener);

// Returns that model's context length in tokens, if it is known.
export const contextLength = () => listed.find(({ id }) => id === chosen())?.max_input_tokens;

// Updates the model list from a cluster status event.
export async function followModels(event) {
  up = event.up;
  const verifiers = event.cluster?.nodes.filter((node) => node.roles.includes("verifier")).map((node) => node.models);
  const now = JSON.stringify([verifiers, event.offered, up?.model, up?.loadable]);
  if (now === seen) return;
  if (up) showChosen(); // The next message already goes to the new default.
  listed = (await (await ask("/v1/models")).json()).data.filter(({ embedding }) => !embedding);
  seen = now;
  const before = up ? picked : target.value;
  const usual = up?.model ? [element("option", { value: "" }, "Default")] : [];
  const names = new Set(listed.map(({ id }) => id));
  if (up && before) names.add(before); // Keep the choice while its machine is offline, rather than silently switching models.
  target.replaceChildren(...usual, ...[...names].map((name) => element("option", { value: name, selected: name === before }, name)));
  byId("targets").hidden = names.size < 2;
  modelChanged();
  if (byId("models").open) list();
}

function modelChanged() {
  showChosen();
  for (const listener of listeners) listener(chosen());
}

// The organization prefix is hidden on phones, for lack of space.
function showChosen(model = chosen()) {
  const [, owner = "", name] = model.match(/^([^/]*\/)?(.*)$/s);
  byId("model").replaceChildren(element("span", { class: "roomy" }, owner), name || "Models");
}

// Shows a guest its only model. Guests cannot choose, and their requests name no model.
export function showOnly(model) {
  showChosen(model ?? "No model available");
  byId("model").disabled = true;
}

function pick(name) {
  target.value = picked = name;
  modelChanged();
}
target.addEventListener("change", () => pick(target.value));

// Returns a waiting message if the chosen model is not loaded, else an empty string.
export const loadingText = () =>
  up && chosen() && !listed.some(({ id, status }) => id === chosen() && status.value === "loaded") ? `Waiting for ${chosen()} to load …` : "";

byId("model").addEventListener("click", () => {
  byId("models-text").replaceChildren("…");
  byId("models").showModal();
  list();
});

async function list() {
  try {
    const { served, loadable, here, suggested } = await (await ask("/dsdp/models")).json();
    byId("models-text").replaceChildren(answering(served, loadable, here), ...others(here));
    fetching.hidden = !here; // `here` is only sent with the admin key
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
    const facts = [name === up?.model && "default", loadable.includes(name) ? "loads on demand" : up && "loaded", stored && size(stored.bytes)];
    return element(
      "li",
      {},
      element("span", {}, element("b", {}, name), element("small", {}, facts.filter(Boolean).join(", "))),
      name === chosen() ? element("small", {}, "Selected") : button("Use", use),
      up && here && name !== up.model ? wishing(stored?.name ?? name) : "",
    );
  });
  return element("ul", {}, ...(rows.length ? rows : [element("li", {}, "No model is being served.")]));
}

function others(here) {
  if (!here) return [];
  const rows = here
    .filter(({ listed }) => !listed)
    .map(({ name, bytes, embedding }) => {
      const action = embedding ? element("small", {}, "For the embeddings API") : up ? wishing(name) : command(name);
      return element("li", {}, element("span", {}, name, element("small", {}, size(bytes))), action);
    });
  if (!rows.length) return [element("p", { class: "hint" }, "No other models are on this machine.")];
  const how = up ? "" : " To use one, copy its command, stop this node and run the command.";
  return [element("p", { class: "hint" }, `Also on this machine.${how}`), element("ul", {}, ...rows)];
}

const command = (name) =>
  copyButton(() => `dsdp up --model ${/^[\w./:-]+$/.test(name) ? name : `'${name.replaceAll("'", "'\\''")}'`}`, `Copy the command for ${name}`);

// Loading progress and later errors arrive with the cluster's status events.
const wishing = (name) =>
  button("Set as default", async () => {
    try {
      await ask("/dsdp/wish", { name });
      news.textContent = "";
      pick("");
      list();
      byId("models").scrollTop = 0;
    } catch (fault) {
      news.replaceChildren(...withCode(fault.message));
      news.scrollIntoView();
    }
  });

const suggestion = ({ name, bytes }) =>
  button(`${name}, ${size(bytes)}`, () => {
    wanted.value = name;
    wanted.focus();
  });

// The download continues on the server if the dialog is closed. Submitting the name again shows its progress.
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
      news.textContent = `${name} has been downloaded.`;
      wanted.value = "";
      await list();
    }
  } catch (fault) {
    news.replaceChildren(...withCode(fault.name === "AbortError" ? "" : fault.message));
  }
});

const far = (done, total) => `${Math.round((100 * done) / (total || 1))}%${total > 1e7 ? ` of ${size(total)}` : ""}`;
