// A worker whose jobs do what their payloads say. It prints each start, and stops at a line "stop".
// Arguments: the nodes, the theme, and the options as JSON.

import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Later, Park, type Session } from "ritornello";

type Order = { do: string; value?: unknown; ms?: number };

const [urls, theme, options] = process.argv.slice(2);
const { timeoutMs, ...workOptions } = JSON.parse(options);
const commands = createInterface({ input: process.stdin });
const stop = new AbortController();
commands.on("line", (line) => line === "stop" && stop.abort());
const postponed = new Set<string>();

async function handle(session: Session, order: Order): Promise<unknown> {
  console.log(`start ${session.id}`);
  switch (order.do) {
    case "fail":
      throw new RangeError("a secret");
    case "fail without a name":
      throw Object.assign(new Error("a secret"), { name: null });
    case "fail unreadably":
      throw Object.defineProperty(new Error("a secret"), "name", { get: () => BigInt("x") });
    case "exit":
      await sleep(order.ms ?? 0);
      process.exit(3);
    case "park":
      throw new Park(String(order.value ?? "no such street"));
    case "later":
      if (postponed.has(session.id)) return "second call";
      postponed.add(session.id);
      throw new Later(0, String(order.value ?? "too many requests"));
    case "return a map":
      return new Map([[1, 2]]);
    case "return bytes":
      return new Uint8Array(2);
    case "return letters":
      return "x".repeat(Number(order.value));
    case "park with half an emoji":
      throw new Park("ab😀".slice(0, 3));
    case "wait for a line":
      return (await once(commands, "line"))[0];
    case "return when aborted":
      await once(session.signal, "abort");
      console.log(`aborted: ${session.signal.reason.message}`);
      return "too late";
    default:
      await sleep(order.ms ?? 0);
      return order.value;
  }
}

// A client begins with a random node. This one must begin with the first.
const { random } = Math;
Math.random = () => 0;
const client = new Client({ urls, timeoutMs });
Math.random = random;

try {
  await client.work(theme, handle, { ...workOptions, signal: stop.signal });
} finally {
  commands.close();
}
