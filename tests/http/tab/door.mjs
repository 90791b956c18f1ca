// The page's draft node behind the exec door of the conformance suite (conformance/IMPLEMENTERS.md):
//   dsdp-conformance run --exec 'node tests/http/tab/door.mjs' --role drafter --case 'drafter/*'

import { createInterface } from "node:readline";
import { Code, Refusal } from "../../../reference_nodes/http/webui/page/draft-refusal.js";
import { startNode } from "./live.mjs";
import { NoAnswer, Unsupported, decoders, encodeMessage, forJson, functions } from "./static.mjs";

const nodes = new Map();

function stop(name) {
  nodes.get(name).stop();
  nodes.delete(name);
}

const verbs = {
  describe() {
    const supports = ["decode", "encode", "start", ...Object.keys(functions)];
    return { door: 1, spec: 1, name: "the page's tab", version: "1", roles: ["drafter"], supports };
  },
  decode: (request) => decoders[request.layer](request),
  encode: encodeMessage,
  compute: (request) => functions[request.function](request.input),
  async start(request) {
    const node = await startNode(request);
    nodes.set(node.address, node);
    return { node: node.address, address: node.address };
  },
  stop: ({ node }) => stop(node),
  reset: () => [...nodes.keys()].forEach(stop),
};

async function answer(request) {
  try {
    return { ok: (await verbs[request.verb](request)) ?? {} };
  } catch (fault) {
    if (fault instanceof Unsupported) return { unsupported: fault.message };
    if (fault instanceof NoAnswer) return { error: { layer: "value", text: fault.message } };
    if (!(fault instanceof Refusal)) return { error: { layer: "internal", text: fault.stack } };
    const code = Object.keys(Code).find((name) => Code[name] === fault.code);
    const layer = code.match(/^(FRAME|CBOR|MESSAGE)_/)?.[1].toLowerCase() ?? "session";
    return { error: { layer, code, clause: fault.clause, text: fault.message } };
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  console.log(JSON.stringify({ id: request.id, ...(await answer(request)) }, forJson));
}
process.stdout.write("", () => process.exit());
