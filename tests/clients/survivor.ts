// Starts runs without keys and sends them messages, until its input ends. Prints the runs' ids.

import assert from "node:assert/strict";
import { Client } from "ritornello";

const CALLERS = 12;
const ids: string[] = [];
let count = 0;
let isEnding = false;
process.stdin.on("end", () => (isEnding = true)).resume();

async function once(client: Client) {
  const number = count++;
  const run = await client.start("collect", { args: [number] });
  const result = run.result();
  for (const part of ["a", "b", "last"]) await run.send("part", part);
  assert.deepEqual(await result, [number, "a", "b"]);
  if (ids.push(run.id) === CALLERS) console.log("busy");
}

async function caller() {
  const client = new Client({ urls: process.argv.slice(2), timeoutMs: 120_000 });
  while (!isEnding) await once(client);
  await once(client);
}

await Promise.all(Array.from({ length: CALLERS }, caller));
console.log(JSON.stringify(ids));
