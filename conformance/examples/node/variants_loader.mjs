// Module hooks that apply the edits of variants.mjs.

let edits;

export function initialize(data) {
  edits = data;
}

export async function load(url, context, nextLoad) {
  const module = await nextLoad(url, context);
  for (const { text, replacement } of edits.filter((edit) => edit.url === url)) {
    const parts = module.source.toString().split(text);
    if (parts.length !== 2) throw new Error(`${url} has ${JSON.stringify(text)} ${parts.length - 1} times; update variants.mjs`);
    module.source = parts.join(replacement);
  }
  return module;
}
