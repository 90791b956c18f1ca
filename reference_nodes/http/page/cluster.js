// The cluster sidebar: generation speed, the machines and their roles, a topology map and recent events.

import { colour } from "./colours.js";
import { byId, element, shape } from "./element.js";

const LOST_SECONDS = 30;
let known = new Map();
let first = true;
const takeovers = new Map(); // by leader

const label = (node) => node.name || node.node;
export const nameOf = (id) => (known.has(id) ? label(known.get(id)) : id);

export function showCluster(cluster) {
  if (cluster === null) {
    byId("summary").textContent = "No leader is connected";
    happened("No leader is connected.", true);
    return;
  }
  const now = new Map(cluster.nodes.map((node) => [node.node, node]));
  for (const [id, node] of now) if (!first && (!known.has(id) || known.get(id).lost)) happened(`${title(node)} connected.`);
  for (const [id, node] of known)
    if (!now.has(id)) {
      if (!node.lost) happened(`${title(node)} disconnected.`, true);
      const lost = node.lost ?? Date.now();
      if (Date.now() - lost < 1000 * LOST_SECONDS) now.set(id, { ...node, lost });
    }
  if (cluster.takeovers > (takeovers.get(cluster.leader) ?? cluster.takeovers))
    happened("A response failed over from a lost machine.", true);
  takeovers.set(cluster.leader, cluster.takeovers);
  [known, first] = [now, false];
  drawSpeed(cluster);
  drawMap(cluster);
  byId("nodes").replaceChildren(...[...known.values()].map(row));
}

const title = (node) => `${job(node)[0].toUpperCase()}${job(node).slice(1)} ${label(node)}`;
const isDrafter = (node) => node.roles.includes("drafter");
const tint = (node) => (isDrafter(node) ? colour(node.node) : job(node) === "target" ? "who-0" : "aside");
const percent = (share) => `${Math.round(100 * share)}%`;

function job(node) {
  const jobs = ["verifier", "stage", "drafter", "leader", "voter"];
  const found = jobs.find((role) => node.roles.includes(role)) ?? "client";
  return found === "verifier" ? "target" : found;
}

// ---------------------------------------------------------------- speed

function drawSpeed({ tokens_per_s: fast, alone_tokens_per_s: alone, speedup, resting, nodes }) {
  const most = Math.max(fast ?? 0, alone ?? 0) || 1;
  for (const [id, rate] of [["fast", fast], ["alone", alone]]) {
    byId(id).value = (rate ?? 0) / most;
    byId(`${id}-text`).textContent = rate ? `${rate.toFixed(1)} tokens/s` : "not measured yet";
  }
  byId("gain").textContent = !nodes.some(isDrafter)
    ? "No drafter is connected, so the target runs without drafts."
    : resting
      ? "Drafting is paused: the target is faster without it, or is being measured."
      : speedup
        ? `Estimated speedup: ${speedup.toFixed(1)}×.`
        : "The speedup is not known yet.";
  const machines = `${nodes.length} machine${nodes.length === 1 ? "" : "s"}`;
  const now = resting ? alone : (fast ?? alone);
  byId("summary").textContent = now ? `${machines}, ${now.toFixed(0)} tokens/s` : machines;
}

// ---------------------------------------------------------------- machines

function row(node) {
  const facts = [`${job(node)} (ID ${node.node})`];
  if (node.models.length) facts.push(`models: ${node.models.join(", ")}`);
  if (node.rtt_ms !== null && !node.here) facts.push(`${node.rtt_ms} ms round trip`);
  const work = [];
  if (job(node) === "target") work.push("runs the model and verifies every token");
  if (job(node) === "stage") work.push("runs some of the model's layers");
  if (node.share) work.push(`${job(node) === "target" ? "generated" : "drafted"} ${percent(node.share)} of the text`);
  // Most drafts are alternatives, of which at most one can be accepted, so a low rate is normal.
  const accepted = node.acceptance !== null && `${percent(node.acceptance)} of its draft tokens were accepted`;
  if (node.wrong) work.push(`failed an audit ${node.wrong === 1 ? "once" : `${node.wrong} times`}`);
  return element(
    "li",
    { class: node.lost ? "lost" : null },
    element("b", { class: tint(node) }, label(node)),
    node.here ? " (this machine)" : node.lost ? " (disconnected)" : "",
    element("small", {}, facts.join(" · ")),
    element("small", { title: accepted }, work.join(", ")),
  );
}

const [LARGE, SMALL, ACROSS, DOWN, IN_A_ROW] = [26, 18, 78, 92, 4];

// Draws the leader at the top, and the other nodes in rows below it.
function drawMap(cluster) {
  const leader = known.get(cluster.leader);
  const others = [...known.values()].filter((node) => node !== leader);
  const lines = [];
  const dots = [dot(leader, 0, 0, LARGE)];
  others.forEach((node, number) => {
    const row = Math.floor(number / IN_A_ROW);
    const beside = Math.min(IN_A_ROW, others.length - row * IN_A_ROW);
    const x = ACROSS * ((number % IN_A_ROW) - (beside - 1) / 2);
    const y = DOWN * (row + 1);
    const busy = cluster.sessions > 0 && isDrafter(node) && !cluster.resting;
    if (!node.lost) lines.push(shape("line", { x1: 0, y1: 0, x2: x, y2: y, class: busy ? "busy" : null }));
    dots.push(dot(node, x, y, SMALL));
  });
  const height = DOWN * Math.ceil(others.length / IN_A_ROW) + LARGE + SMALL + 24;
  byId("map").setAttribute("viewBox", `-160 ${-LARGE - 4} 320 ${height}`);
  byId("map").replaceChildren(...lines, ...dots);
}

function dot(node, x, y, size) {
  const name = label(node);
  return shape(
    "g",
    { class: tint(node), transform: `translate(${x} ${y})`, opacity: node.lost ? 0.35 : 1 },
    shape("circle", { r: size }),
    shape("circle", { r: (size - 2) * Math.sqrt(node.share ?? 0), class: "share" }),
    shape("text", { class: "name", y: 4 }, node.share ? percent(node.share) : ""),
    shape("text", { y: size + 13 }, name.length > 15 ? `${name.slice(0, 14)}…` : name),
  );
}

// ---------------------------------------------------------------- events

export function happened(text, alarm = false) {
  const list = byId("events");
  if (!list.querySelector("time")) list.replaceChildren();
  const now = new Date();
  const when = element("time", { datetime: now.toISOString() }, now.toLocaleTimeString([], { timeStyle: "short" }));
  list.prepend(element("li", { class: alarm ? "alarm" : null }, when, text));
  while (list.children.length > 8) list.lastChild.remove();
}
