// The web UI's base URL. A reverse proxy may serve it under a path, so every URL is resolved against this one.

// Workers have no document, so the base comes from this module's own URL.
export const BASE_URL = new URL("..", import.meta.url);

// Returns the absolute URL of a server route, such as "/dsdp/chat".
export const urlOf = (route) => new URL(`.${route}`, BASE_URL).href;

// Returns the name of a database, storage key or lock. Browsers share those per origin, which may serve several nodes.
export const scoped = (name) => (BASE_URL.pathname === "/" ? name : `${name}@${BASE_URL.pathname}`);
