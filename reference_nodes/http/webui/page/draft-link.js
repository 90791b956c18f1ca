// The browser as a draft node: keeps a WebSocket link to its node, and schedules I/O, timers and the model. No DOM.

import { Connection } from "./draft-connection.js";
import { Drafter } from "./draft-drafter.js";

// The reconnect delay doubles from the first to the longest value. It resets after a link has lasted that long.
const [FIRST_PAUSE_MS, LONGEST_PAUSE_MS] = [500, 15000];
const TELL_MS = 500; // minimum interval between reports in which only counters changed
const CONNECTING = 0; // a WebSocket's readyState

// now() is in milliseconds. after(ms, call) returns a function that cancels the call.
// soon(call) runs after pending events; only one such call is pending at a time.
function realClock() {
  const turns = new MessageChannel();
  return {
    now: () => performance.now(),
    after(ms, call) {
      const timer = setTimeout(call, ms);
      return () => clearTimeout(timer);
    },
    // setTimeout would wait 4 ms, and a second in a hidden tab.
    soon(call) {
      turns.port1.onmessage = () => {
        turns.port1.onmessage = null;
        call();
      };
      turns.port2.postMessage(null);
    },
  };
}

export class DraftNode {
  #options;
  #clock;
  #drafter;
  #started = false;
  #link = null; // {socket, connection, began}
  #cancelTimer = null;
  #turnComes = false;
  #pause = FIRST_PAUSE_MS;
  #fault = null; // why there is no link
  #told = {};
  #toldAt = -Infinity;

  // model: an engine from draft-engine.js. id: this node's id in hex. connect() returns a WebSocket-like object.
  // tell(figures) receives status reports:
  //   state     "ready" while there is a link, else "away"
  //   sessions  the number of active sessions
  //   steps     draft steps so far; stepMs is the time per step, or 0 before the first
  //   read      prompt and response tokens computed in addition to those steps
  //   fault     why the link or the latest session failed, or null
  // Tests supply their own `clock`. `acceptsFor` is for the conformance suite, which dials the implementation under test.
  constructor({ model, id, connect, tell = () => {}, clock = realClock(), acceptsFor }) {
    this.#options = { id, connect, tell, acceptsFor };
    this.#clock = clock;
    this.#drafter = new Drafter(model, clock.now);
  }

  // Connects, and reconnects whenever the link is lost.
  start() {
    if (this.#started) return;
    this.#started = true;
    this.#pause = FIRST_PAUSE_MS;
    this.#dial();
  }

  // Sends GOODBYE and stays disconnected. The KV cache is kept for the next `start`.
  stop() {
    this.#started = false;
    this.#link?.connection.leave();
    this.#hangUp(null);
  }

  #dial() {
    const { id, connect, acceptsFor } = this.#options;
    let socket;
    try {
      socket = connect();
    } catch (fault) {
      this.#hangUp(fault.message);
      return;
    }
    const write = (bytes) => socket.readyState === CONNECTING || socket.send(bytes);
    const connection = new Connection({ id, drafter: this.#drafter, write, now: this.#clock.now, acceptsFor });
    this.#link = { socket, connection, began: this.#clock.now() };
    socket.binaryType = "arraybuffer";
    socket.onclose = () => this.#hangUp(connection.open ? "the link was lost" : "the node cannot be reached");
    socket.onmessage = ({ data }) => {
      if (typeof data === "string") {
        this.#hangUp("the node sent a text message instead of binary frames");
      } else {
        connection.receive(new Uint8Array(data));
        this.#settle();
      }
    };
    this.#settle();
  }

  #hangUp(fault) {
    if (this.#link) {
      const { socket, began } = this.#link;
      socket.onmessage = socket.onclose = null;
      socket.close();
      if (this.#clock.now() - began > LONGEST_PAUSE_MS) this.#pause = FIRST_PAUSE_MS;
    }
    this.#link = null;
    this.#fault = fault;
    this.#drafter.dropAll();
    this.#cancelTimer?.();
    if (this.#started) {
      // Jitter keeps the guests of a restarting node from all reconnecting at once.
      this.#cancelTimer = this.#clock.after(this.#pause * (1 - Math.random() / 4), () => this.#dial());
      this.#pause = Math.min(2 * this.#pause, LONGEST_PAUSE_MS);
    }
    this.#report();
  }

  // Schedules the next action after any event.
  #settle() {
    const { connection } = this.#link;
    if (connection.ended) {
      this.#hangUp(connection.ended);
      return;
    }
    this.#cancelTimer?.();
    const wait = Math.min(connection.deadline, this.#drafter.deadline) - this.#clock.now();
    this.#cancelTimer = this.#clock.after(Math.max(wait, 0), () => this.#askForTurn());
    if (this.#drafter.busy) this.#askForTurn();
    this.#report();
  }

  // Process pending input first: an ADVANCE before the next forward pass, and any byte before a timeout check (H-3).
  #askForTurn() {
    if (this.#turnComes) return;
    this.#turnComes = true;
    this.#clock.soon(() => {
      this.#turnComes = false;
      if (!this.#link) return;
      this.#link.connection.tick();
      if (this.#link.connection.open) {
        this.#drafter.tick();
        this.#drafter.work();
      }
      this.#settle();
    });
  }

  #report() {
    const ready = this.#link?.connection.open;
    const figures = { state: ready ? "ready" : "away", ...this.#drafter.figures, fault: ready ? this.#drafter.fault : this.#fault };
    const changed = (name) => figures[name] !== this.#told[name];
    const now = this.#clock.now();
    if (["state", "sessions", "fault"].some(changed) || (["steps", "read"].some(changed) && now - this.#toldAt >= TELL_MS)) {
      this.#told = figures;
      this.#toldAt = now;
      this.#options.tell(figures);
    }
  }
}
