// The settings panel: persists its fields in the browser and converts them to request parameters.

import { byId } from "./element.js";
import { chosen } from "./models.js";
import { inBrowser } from "./remembered.js";

const NAME = "dsdp.settings";
// These fields have the same names as in the API. Empty ones are not sent.
const SAMPLER = ["top_k", "top_p", "min_p", "repeat_penalty", "frequency_penalty", "presence_penalty", "seed"];
const FIELDS = ["system", "schema", "temperature", "longest", ...SAMPLER, "drafts", "quorum", "colours"];
const kept = JSON.parse(inBrowser.get(NAME) ?? "{}");

for (const id of FIELDS) {
  const field = byId(id);
  const value = field.type === "checkbox" ? "checked" : "value";
  if (id in kept) field[value] = kept[id];
  field.addEventListener("input", () => {
    kept[id] = field[value];
    inBrowser.set(NAME, JSON.stringify(kept));
  });
}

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

// Returns the settings as API request fields.
export function settings() {
  return {
    ...Object.fromEntries(SAMPLER.filter((id) => byId(id).value).map((id) => [id, Number(byId(id).value)])),
    model: chosen() || undefined,
    temperature: Number(byId("temperature").value),
    max_tokens: Number(byId("longest").value) || undefined,
    speculative: { enabled: byId("drafts").checked },
    commit: byId("quorum").checked ? "quorum" : "solo",
    json_schema: byId("schema").value.trim() || undefined,
  };
}

export const systemPrompt = () => byId("system").value.trim();
