// The client role (SPEC.md section 11). Under `quorum`, an interrupted session resumes at another member of the group
//

import { EventEmitter } from 'node:events';
import { membersOf } from './messages.mjs';
import { SessionPlane } from './planes.mjs';
import { ERROR_NAMES } from './registry.mjs';
import { refuse } from './refusal.mjs';

const RESUME_MS = 200; // delay before retrying the same member
const SILENCE_MS = 4000; // timeout for a silent voter
const GIVE_UP_MS = 60000;

class Channel extends SessionPlane {
  constructor(stream, link, opening, fields) {
    super(opening, fields, stream.contract);
    this.stream = stream;
    this.link = link;
    this.opening = opening;
    this.ended = stream.ended; // S-8 also holds across RESUME.
  }

  in(name, fields) {
    if (name === 'END') return this.#atEnd(fields);
    super.in(name, fields);
    this.stream.heard(this, name, fields);
    return undefined;
  }

  // S-10: END has closed the channel, so a mismatch is reported only to the application.
  #atEnd(fields) {
    try {
      super.in('END', fields);
      this.stream.finished(this, fields.finish);
    } catch (refusal) {
      this.stream.broken(this, refusal.code);
    }
  }

  out(name, fields) {
    super.out(name, fields);
    if (name === 'ERROR') this.stream.broken(this, ERROR_NAMES.get(fields.code));
  }

  lost() {
    this.stream.broken(this, 'CONNECTION_LOST');
  }
}

/** One session. Emits 'change' when it has new tokens or has ended. */
class Stream extends EventEmitter {
  constructor(client, fields) {
    super();
    this.client = client;
    this.session = fields.session;
    this.contract = fields.contract;
    this.tokens = [];
    this.ended = false;
    this.done = false;
  }

  outcome() {
    const { session, tokens, finish, error } = this;
    const failed = this.done || error ? error : undefined;
    return { session, tokens, finish, error: failed };
  }

  heard(channel, name, fields) {
    if (channel !== this.channel) return;
    if (name === 'OPENED') {
      this.answered = true;
      if (fields.group) Object.assign(this, { group: membersOf(fields.group), view: fields.view });
    }
    if (name === 'BLOCK') {
      this.tokens.push(...fields.tokens);
      this.ended = channel.ended;
      this.emit('change');
    }
    if (name === 'ERROR') this.errorText = fields.text;
    if (name === 'ERROR') this.broken(channel, ERROR_NAMES.get(fields.code) ?? String(fields.code));
    else this.#listen(channel);
  }

  finished(channel, finish) {
    if (channel !== this.channel) return;
    this.finish = finish;
    this.#over(undefined);
  }

  #over(error) {
    this.error = error;
    this.done = true;
    this.channel = null;
    clearTimeout(this.timer);
    clearTimeout(this.deadline);
    this.emit('change');
  }

  /** Handles a broken channel: fails the session, or resumes it at another member. */
  broken(channel, why) {
    if (channel !== this.channel || this.done) return;
    const asked = channel.opening === 'RESUME' && why === 'PREFIX_UNKNOWN' && !channel.answered;
    if (!this.group || asked) return this.#over(why);
    this.error = why;
    this.channel = null;
    this.last = channel.link.peer;
    this.deadline ??= setTimeout(() => this.#over(this.error), GIVE_UP_MS);
    clearTimeout(this.timer);
    setImmediate(() => this.resume(false));
    return undefined;
  }

  // Orders the members by whose turn to lead is next, with the one that just failed at the end.
  #members() {
    const n = this.group.length;
    const order = this.group.map((_, i) => this.group[(this.view + 1 + i) % n]);
    return [...order.filter((id) => !id.equals(this.last)), this.last];
  }

  resume(again) {
    if (this.channel || this.done || this.client.stopped) return;
    for (const id of this.#members()) {
      if (!again && id.equals(this.last)) continue;
      const link = this.client.linkTo(id);
      if (!link) continue;
      const prefix = this.prefix();
      const fields = { session: this.session, position: prefix.position, digest: prefix.digest };
      this.channel = new Channel(this, link, 'RESUME', fields);
      this.previous = this.channel;
      if (link.openChannel('RESUME', fields, this.channel)) return this.#listen(this.channel);
      this.channel = null;
    }
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.resume(true), RESUME_MS);
    return undefined;
  }

  prefix() {
    return this.previous.prefix;
  }

  // abandons a voter that stays silent.
  #listen(channel) {
    clearTimeout(this.timer);
    if (channel.opening !== 'RESUME') return;
    this.timer = setTimeout(() => {
      channel.link.refuse(refuse('COMPUTE_FAILED', 'Q-53', 'nothing came for too long'), channel.slot.number);
    }, SILENCE_MS);
  }
}

export class Client {
  constructor(node) {
    this.node = node;
    this.streams = [];
  }

  linkTo(id) {
    return [...this.node.links].find((link) => link.open && link.peer.equals(id) && link.connection.peerHas('voter'));
  }

  opened() {
    for (const stream of this.streams) if (stream.group && !stream.channel) stream.resume(true);
  }

  open(link, fields) {
    const stream = new Stream(this, fields);
    stream.channel = new Channel(stream, link, 'OPEN', fields);
    stream.previous = stream.channel;
    this.streams.push(stream);
    if (!link.openChannel('OPEN', fields, stream.channel)) stream.broken(stream.channel, 'OVERLOADED');
    return stream;
  }

  /** Forgets a session, and asks the leader to end it if it is still running. */
  close(stream) {
    if (!this.streams.includes(stream)) return;
    this.streams = this.streams.filter((other) => other !== stream);
    stream.channel?.link.send('CLOSE', stream.channel.slot);
  }

  stop() {
    this.stopped = true;
    for (const stream of this.streams) {
      clearTimeout(stream.timer);
      clearTimeout(stream.deadline);
    }
  }

  get busy() {
    return this.streams.some((stream) => !stream.done);
  }

  outcomes() {
    return this.streams.map((stream) => stream.outcome());
  }
}
