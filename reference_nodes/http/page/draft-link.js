// This tab as a draft node: it keeps a link to its node, and gives socket, timers and model their turns. No DOM.

import { Connection } from "./draft-connection.js";
import { Drafter } from "./draft-drafter.js";

// The pause before dialing again doubles from the first to the longest. A link that lasted that long begins it anew.
const [FIRST_PAUSE_MS, LONGEST_PAUSE_MS] = [500, 15000];
const TELL_MS = 500; // between two reports in which only counts differ
const CONNECTING = 0; // a WebSocket's readyState

// now() is in milliseconds. after(ms, call) gives a function that cancels the call.
// soon(call) lets waiting events go first; one such call waits at a time.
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

  // model: as draft-engine.js makes it. id: this node's, in hex. connect() gives a WebSocket, or something like it.
  // tell(figures) gets:
  //   state     "ready" while there is a link, else "away"
  //   sessions  that it drafts for now
  //   steps     draft steps so far; stepMs is what one takes, 0 before the first
  //   read      tokens of prompts and answers that it has computed beside these
  //   fault     why the link or the latest session ended badly, or null
  // Tests bring a `clock` of their own. The conformance suite dials its testee, for which there is `acceptsFor`.
  constructor({ model, id, connect, tell = () => {}, clock = realClock(), acceptsFor }) {
    this.#options = { id, connect, tell, acceptsFor };
    this.#clock = clock;
    this.#drafter = new Drafter(model, clock.now);
  }

  // Dials, and dials again whenever the link is lost.
  start() {
    if (this.#started) return;
    this.#started = true;
    this.#pause = FIRST_PAUSE_MS;
    this.#dial();
  }

  // Says GOODBYE and stays away. The KV cache is kept for the next `start`.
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
        this.#hangUp("the node sent text, where frames belong");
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
      // Chance keeps the guests of a node that restarts from all coming at once.
      this.#cancelTimer = this.#clock.after(this.#pause * (1 - Math.random() / 4), () => this.#dial());
      this.#pause = Math.min(2 * this.#pause, LONGEST_PAUSE_MS);
    }
    this.#report();
  }

  // Something has happened: this sees to what comes next.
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

  // What has arrived is taken in first: an ADVANCE before the next forward, any byte before silence is judged (H-3).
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
