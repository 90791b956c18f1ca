// Requests to this server, also from a worker. Events are read with fetch: EventSource can neither post nor bring a key.

const SILENT_MS = 40_000; // the server says something every 15 seconds
let key = "";

export function useKey(text) {
  key = text;
}

export class Refused extends Error {
  constructor(error, status) {
    super(error?.message ?? `The server answered with status ${status}.`);
    this.code = error?.code;
    this.param = error?.param;
    this.status = status;
  }
}

// A proxy whose server is away gives no code. A server that still counts connections which died gives 429.
const isPassing = ({ status, code }) => status === 429 || (status >= 500 && !code);

// Whether a request failed on its way, so that it is worth another try.
export const isLost = (fault) => (fault instanceof Refused ? isPassing(fault) : fault.name !== "AbortError");

// Ends early when the signal aborts.
export const pause = (ms, signal) =>
  new Promise((done) => {
    setTimeout(done, ms);
    signal?.addEventListener("abort", done, { once: true });
  });

export async function ask(path, body, signal, method = body === undefined ? "GET" : "POST") {
  const headers = key ? { Authorization: `Bearer ${key}` } : {};
  const response = await fetch(path, { method, headers, signal, body: body instanceof ArrayBuffer ? body : JSON.stringify(body) });
  if (response.ok) return response;
  const document = await response.json().catch(() => null);
  throw new Refused(document?.error, response.status);
}

// Yields the bytes of a response as they come. A connection that died with the Wi-Fi may never say so: silence ends it.
// patient: the server may have nothing to say for long.
export async function* chunks(path, body, signal, patient = false) {
  const request = new AbortController();
  const abort = () => request.abort();
  let timer;
  const expect = () => {
    clearTimeout(timer);
    if (!patient) timer = setTimeout(abort, SILENT_MS);
  };
  if (signal?.aborted) abort();
  signal?.addEventListener("abort", abort);
  try {
    if (!body) expect(); // a question may wait for its model before the response begins
    const reader = (await ask(path, body, request.signal)).body.getReader();
    for (;;) {
      expect();
      const { value, done } = await reader.read();
      if (done) return;
      yield value;
    }
  } catch (fault) {
    throw request.signal.aborted && !signal?.aborted ? new Error("The server has fallen silent.") : fault;
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}

// Yields the object of each event. Throws Refused for an event that holds an error.
export async function* events(path, body, signal, patient = false) {
  const decoder = new TextDecoder();
  let text = "";
  for await (const bytes of chunks(path, body, signal, patient)) {
    text += decoder.decode(bytes, { stream: true });
    const parts = text.split("\n\n");
    text = parts.pop();
    for (const part of parts) {
      if (!part.startsWith("data: ")) continue;
      const event = JSON.parse(part.slice(6));
      if (event.error) throw new Refused(event.error, 200);
      yield event;
    }
  }
}
