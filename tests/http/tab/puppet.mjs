// One DraftNode whose clock and sockets a test moves by hand. Each line of the input is a list: a command and what it
// takes. The answer is a line with the time, and all that the node has done since the last one.

import { createInterface } from "node:readline";
import { DraftNode } from "../../../reference_nodes/http/webui/page/draft-link.js";
import { TM1 } from "./tm1.mjs";

let [now, events, calls] = [0, [], []];
let node, socket, broken;
const note = (kind, value = null) => events.push({ kind, at: now, value });

const clock = {
  now: () => now,
  after(ms, call) {
    const entry = { at: now + ms, call };
    calls.push(entry);
    return () => (calls = calls.filter((other) => other !== entry));
  },
  soon: (call) => clock.after(0, call),
};

function connect() {
  note("dial");
  if (broken === "connect") throw new Error("no network");
  socket = { readyState: 0, send: (bytes) => note("send", Buffer.from(bytes).toString("hex")), close: () => note("close") };
  return socket;
}

const commands = {
  make(name, id, positions, stepMs) {
    const model = new TM1(name, positions);
    const forward = model.forward.bind(model);
    model.forward = (tokens, path) => {
      if (broken === "forward") throw new Error("é".repeat(600));
      forward(tokens, path);
      note("forward", tokens.length);
      now += stepMs;
    };
    [now, events, calls, broken] = [0, [], [], null];
    node = new DraftNode({ model, id, connect, clock, tell: (figures) => note("tell", figures) });
  },
  start: () => node.start(),
  stop: () => node.stop(),
  break: (what) => (broken = what),
  bytes(hex) {
    socket.readyState = 1;
    socket.onmessage?.({ data: new Uint8Array(Buffer.from(hex, "hex")).buffer });
  },
  text: (data) => socket.onmessage({ data }),
  lose: () => socket.onclose(),
  freeze: (ms) => (now += ms),
  // A forward that has begun by then is finished.
  wait(ms) {
    const end = now + ms;
    while (now < end) {
      const next = calls.reduce((first, entry) => (entry.at < first.at ? entry : first), { at: end });
      calls = calls.filter((other) => other !== next);
      now = Math.max(now, next.at);
      next.call?.();
    }
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...given] = JSON.parse(line);
  commands[command](...given);
  console.log(JSON.stringify({ now, events: events.splice(0) }));
}
