// Makes the calls of a file "job" on a draft engine, in any JavaScript engine. `read(name)` promises a file's bytes.
import { kinds, openEngine } from "./draft-engine.js";

const parsed = (bytes) => JSON.parse(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

export async function play(read) {
  const { manifest, kind, calls } = parsed(await read("job"));
  const report = { kinds: kinds(), fetched: [], results: [] };
  let code;
  const moduleOf = async (name) => {
    report.fetched.push(name);
    code = await read(name);
    return code;
  };
  const engine = await openEngine(manifest, moduleOf, kind ?? undefined).catch((error) => error);
  if (engine instanceof Error) return { ...report, refusal: engine.message };
  report.imports = WebAssembly.Module.imports(await WebAssembly.compile(code)).map(({ name }) => name);
  const methods = {
    put: async (number, file) => engine.put(number, await read(file)),
    forward: (tokens, path) => engine.forward(tokens, path),
    likeliest: (count, met) => engine.likeliest(count, new Set(met)),
    stepMs: () => engine.stepMs(),
    now: () => performance.now(),
  };
  for (const [method, ...given] of calls) {
    try {
      report.results.push(await methods[method](...given));
    } catch (error) {
      report.results.push(error.message);
    }
  }
  return report;
}
