// Requests to this server. Events are read with fetch: EventSource can neither post nor bring a key.

let key = takeKey();

function takeKey() {
  const given = new URLSearchParams(location.hash.slice(1)).get("key");
  if (given) {
    sessionStorage.setItem("dsdp.key", given);
    // Out of sight, for whoever looks at the screen.
    history.replaceState(null, "", location.pathname);
  }
  return given ?? sessionStorage.getItem("dsdp.key") ?? "";
}

export function useKey(text) {
  key = text;
  sessionStorage.setItem("dsdp.key", text);
}

export class Refused extends Error {
  constructor(error, status) {
    super(error?.message ?? `The server answered with status ${status}.`);
    this.code = error?.code;
    this.param = error?.param;
    this.status = status;
  }
}

export async function ask(path, body, signal, method = body === undefined ? "GET" : "POST") {
  const headers = key ? { Authorization: `Bearer ${key}` } : {};
  const response = await fetch(path, { method, headers, signal, body: body instanceof ArrayBuffer ? body : JSON.stringify(body) });
  if (response.ok) return response;
  const document = await response.json().catch(() => null);
  throw new Refused(document?.error, response.status);
}

// Yields the object of each event. Throws Refused for an event that holds an error.
export async function* events(path, body, signal) {
  const response = await ask(path, body, signal);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    text += value;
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
