// A tool loop of Vercel's AI SDK with its default settings, unstreamed and streamed.
// biome-ignore-all lint/correctness/noUnresolvedImports: `make programs` installs these packages
import { readFile } from "node:fs/promises";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

const [baseURL, name, prompt] = process.argv.slice(2);

function logAndFetch(url, request) {
  console.log(JSON.parse(request.body).input.map((item) => item.type ?? item.role));
  return fetch(url, request);
}

const model = createOpenAI({ baseURL, apiKey: "none", fetch: logAndFetch })(name);
const read = tool({ inputSchema: z.object({ filePath: z.string() }), execute: ({ filePath }) => readFile(filePath, "utf8") });
for (const generate of [generateText, streamText]) {
  const result = await generate({ model, prompt, tools: { read }, stopWhen: stepCountIs(3) });
  console.log(await result.text);
}
