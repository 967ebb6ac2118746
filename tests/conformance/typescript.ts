// Does the verb in each line of its input, and prints the answer or the error.

import { createInterface } from "node:readline";
import { Client, RitornelloError } from "ritornello";

const client = new Client({ urls: process.argv[2] });

async function all<Item>(...lists: AsyncIterable<Item>[]): Promise<Item[]> {
  const found: Item[] = [];
  for (const list of lists) for await (const one of list) found.push(one);
  return found;
}

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, { id, ...filter }, to] = JSON.parse(line);
  const run = client.run(id);
  const verbs: Record<string, () => Promise<unknown>> = {
    list: () => all(client.runs(filter), client.runs({ ...filter, ended: true })),
    show: () => run.status(),
    steps: () => all(run.steps()),
    unpark: () => run.unpark(),
    bring_forward: () => run.bringForward(),
    rewind: () => run.rewind(to),
    cancel: () => run.cancel(),
    delete: () => run.delete(),
    erase: () => run.erase(),
  };
  try {
    console.log(JSON.stringify({ answer: await verbs[verb]() }));
  } catch (error) {
    if (!(error instanceof RitornelloError)) throw error;
    console.log(JSON.stringify({ code: error.code, message: error.message }));
  }
}
