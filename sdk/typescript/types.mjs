// Writes src/openapi.ts from the server's OpenAPI document. OPENAPI is its URL, or a file.

import { writeFile } from "node:fs/promises";
import { pathToFileURL } from "node:url";
import openapiTS, { astToString } from "openapi-typescript";

const source = process.env.OPENAPI || "http://127.0.0.1:7601/openapi.json";
try {
  const url = /^https?:/.test(source) ? new URL(source) : pathToFileURL(source);
  // By default, a field with a default value would be required in requests.
  const types = await openapiTS(url, { defaultNonNullable: false });
  await writeFile(new URL("src/openapi.ts", import.meta.url), astToString(types));
} catch (error) {
  console.error(`Cannot make types from ${source}: ${error.message}`);
  console.error("Start a server, or set OPENAPI to the URL or the file of its /openapi.json.");
  process.exit(1);
}
