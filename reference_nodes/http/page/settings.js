// The settings panel: persists its fields in the browser and converts them to request parameters.

import { byId } from "./element.js";
import { ask } from "./events.js";
import { chosen, onModelChange } from "./models.js";
import { inBrowser } from "./remembered.js";

const NAME = "dsdp.settings";
// These fields have the same names as in the API. Empty ones are not sent.
const SAMPLER = ["temperature", "top_k", "top_p", "min_p", "repeat_penalty", "frequency_penalty", "presence_penalty", "seed"];
const FIELDS = ["system", "schema", "longest", "reasoning", "reasoning_budget", "image_detail", ...SAMPLER, "drafts", "quorum", "colours"];
const kept = JSON.parse(inBrowser.get(NAME) ?? "{}");

for (const id of FIELDS) {
  const field = byId(id);
  const value = field.type === "checkbox" ? "checked" : "value";
  if (id in kept) field[value] = kept[id];
  field.addEventListener("input", () => {
    kept[id] = field[value];
    if (SAMPLER.includes(id)) for (const other of SAMPLER) kept[other] = byId(other).value;
    save();
  });
}

// The sampling fields follow the model's recommendation until the user changes one. Then all of them are saved.
const isCustom = () => SAMPLER.some((id) => id in kept);
let recommended = Object.fromEntries(SAMPLER.map((id) => [id, byId(id).defaultValue]));

function save() {
  inBrowser.set(NAME, JSON.stringify(kept));
  byId("reset-sampling").hidden = !isCustom();
}

function showSampling() {
  // Versions up to 0.5.0 saved only the changed fields, and the others were neutral.
  for (const id of SAMPLER) byId(id).value = isCustom() ? (kept[id] ?? "") : recommended[id] || "";
  byId("reset-sampling").hidden = !isCustom();
}
showSampling();

export function recommend(values) {
  recommended = values;
  if (!isCustom()) showSampling();
}

// Hides the settings that the model does not support. They stay visible while that is not known.
export function showFeatures({ reasoning = true, images = true }) {
  for (const [id, shown] of Object.entries({ reasoning, reasoning_budget: reasoning, image_detail: images })) {
    byId(id).disabled = byId(id).parentElement.hidden = !shown;
  }
}

onModelChange(async (model) => {
  const get = async (path) => (await ask(`${path}?${new URLSearchParams({ model })}`)).json();
  try {
    const [values, features] = await Promise.all(["/dsdp/sampling", "/dsdp/features"].map(get));
    if (model !== chosen()) return;
    recommend(values);
    showFeatures(features);
  } catch {
    // The status stream reports a lost server.
  }
});

byId("reset-sampling").addEventListener("click", () => {
  for (const id of SAMPLER) delete kept[id];
  save();
  showSampling();
});

const colours = byId("colours");
const show = () => byId("talk").classList.toggle("colours", colours.checked);
colours.addEventListener("input", show);
show();

// Validates the fields, and has the browser report an error. A non-numeric value reads as empty and would be silently omitted.
export function settingsAreRight() {
  const wrong = byId("settings").querySelector(":invalid");
  if (!wrong) return true;
  byId("settings").open = true;
  return wrong.reportValidity();
}

function reasoning() {
  if (byId("reasoning").disabled) return {};
  const mode = byId("reasoning").value;
  const budget = byId("reasoning_budget").value;
  return { enable_thinking: mode ? mode === "on" : undefined, reasoning_budget: budget ? Number(budget) : undefined };
}

// Returns the settings as API request fields.
export function settings() {
  return {
    ...Object.fromEntries(SAMPLER.filter((id) => byId(id).value).map((id) => [id, Number(byId(id).value)])),
    ...reasoning(),
    model: chosen() || undefined,
    temperature: Number(byId("temperature").value),
    max_tokens: Number(byId("longest").value) || undefined,
    speculative: { enabled: byId("drafts").checked },
    commit: byId("quorum").checked ? "quorum" : "solo",
    json_schema: byId("schema").value.trim() || undefined,
  };
}

export const systemPrompt = () => byId("system").value.trim();
export const imageDetail = () => byId("image_detail").value;
