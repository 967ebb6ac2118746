// Uses the installed package against one node. Each `@ts-expect-error` is a mistake that the types
// must catch.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer, type RequestListener, request } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Later, NoResultError } from "ritornello";

declare const Temporal: any; // TypeScript 5 lacks its types

const urls = process.argv[2];
const client = new Client({ urls });

async function all<Item>(items: AsyncIterable<Item>): Promise<Item[]> {
  const found: Item[] = [];
  for await (const one of items) found.push(one);
  return found;
}

async function first<Item>(items: () => AsyncIterable<Item>): Promise<Item> {
  for (;;) {
    for await (const one of items()) return one;
    await sleep(20);
  }
}

/** Start a server of this test, and return its address. */
async function serve(listener: RequestListener): Promise<string> {
  const server = createServer(listener).listen(0, "127.0.0.1").unref();
  server.on("connection", (socket) => socket.unref());
  await once(server, "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** A proxy for the node. `intercept` may give its own response, or call `pass` for the node's. */
function proxy(intercept: (path: string, pass: () => Promise<Response>) => Promise<Response>) {
  return serve(async (asked, answer) => {
    const { method, url = "" } = asked;
    const body = method === "GET" ? undefined : await text(asked);
    const headers = { "Content-Type": "application/json" };
    const response = await intercept(url, () => fetch(urls + url, { method, body, headers }));
    answer.writeHead(response.status).end(await response.text());
  });
}

async function enqueue(theme: string): Promise<() => Promise<any>> {
  const path = `/v1/themes/${theme}/sessions?repeat_after=0`;
  const created = await fetch(urls + path, { method: "POST", body: "1" });
  const { id } = (await created.json()) as { id: string };
  return async () => (await fetch(`${urls}/v1/sessions/${id}`)).json();
}

await first(() => client.functions());

test("a run is found by any key, and keeps its steps", async () => {
  const key = "a/steps ü?#%2F";
  const run = await client.start("dispatch", { kwargs: { address: "<1>" }, key });
  const other = { args: ["other"], key };
  await assert.rejects(client.start("dispatch", other), { code: "key_conflict" });
  const again = await client.start("dispatch", { ...other, on_conflict: "return_existing" });
  assert.deepEqual([run.created, run.declared], [true, true]);
  assert.deepEqual([again.created, again.id], [false, run.id]);
  await (await client.find("dispatch", key)).send("paid");
  assert.deepEqual(await run.result(), { label: "label for <1>" });
  assert.deepEqual((await all(run.steps())).map((one) => one.value), [true, "label for <1>"]);
  const ended = await all(client.runs({ ended: true, function: "dispatch", key }));
  assert.deepEqual(ended.map((one) => one.id), [run.id]);
  await assert.rejects(run.send("paid"), { code: "run_ended", outcome: "not_applied" });
});

test("null is a result, and a parked or cancelled run has none", async () => {
  assert.equal(await (await client.start("divide", { args: [1] })).result(), null);
  const run = await client.start("divide", { args: [0] });
  const isIn = (phase: string) => (error: unknown) =>
    error instanceof NoResultError && error.status.phase === phase;
  await assert.rejects(run.result(), isIn("parked"));
  assert.equal((await run.cancel()).undoes, true);
  await assert.rejects(run.result(), isIn("cancelled"));
});

test("questions are answered, and a page gets a ticket for them", async () => {
  const run = await client.start("book", { args: ["12"] });
  const question = await first(() => run.questions());
  const page = await fetch(`${urls}/v1/questions?session=${run.id}&ticket=${await run.ticket()}`);
  assert.match(await page.text(), /Book 12\?/);
  await client.answer(question.id, "yes");
  assert.equal(await run.result(), "yes");
});

test("mistakes are refused", async () => {
  // @ts-expect-error
  await assert.rejects(client.start("dispatch", { kwarg: {} }), { code: "bad_request" });
  // @ts-expect-error
  await assert.rejects(all(client.runs({ phase: "finished" })), { code: "bad_request" });
  await assert.rejects(client.start("dispatch"), { code: "arguments_mismatch" });
  await assert.rejects(client.run("fffff").result(), { code: "run_not_found" });
  await assert.rejects(client.find("dispatch", ".."), TypeError);
  const lost = [NaN, new Set([1]), Promise.resolve(1), new Date("soon"), new Error("no"), /a/];
  const nested = [[undefined], { at: new Date("soon") }, { a: { toJSON() {} } }];
  const labelled = Object.assign(new Map([[1, 2]]), { label: "a" });
  const changed = [new Uint8Array(2), Buffer.from("a"), labelled, "\ud83d", { "\ud83d": 1 }, 1n];
  for (const value of [...lost, ...changed, ...nested, Symbol(), () => 1]) {
    await assert.rejects(client.start("dispatch", { args: [value] }), TypeError);
  }
  await assert.rejects(client.start("greet", { args: [undefined, "!"] }), /undefined/);
  for (const after of ["2027-02-30T09:00Z", "2027-4-31 09:00+01:00", new Date("soon")]) {
    await assert.rejects(client.start("greet", { args: ["Ada"], after }), /valid date/);
  }
  assert.throws(() => new Client({ urls: "" }), TypeError);
});

test("undefined means the default, and a Date is a time", async () => {
  const since = new Date(Date.now() - 1000);
  for (const call of [{ args: ["Ada", undefined] }, { args: ["Ada"], kwargs: { end: undefined } }]) {
    assert.equal(await (await client.start("greet", call)).result(), "Ada.");
  }
  assert.equal((await all(client.runs({ function: "greet", ended: true, since }))).length, 2);
  assert.deepEqual(await all(client.runs({ function: "greet", ended: true, until: since })), []);
});

test("an idempotency key is the one that curl sends", async () => {
  for (const idempotencyKey of ["order:7", "Zoë 100%"]) {
    const header = `Idempotency-Key: ${idempotencyKey}`;
    const words = ["-s", "--noproxy", "*", "-H", header, "-d", '{"args":["Bo"]}'];
    const { id } = JSON.parse(`${execFileSync("curl", [...words, `${urls}/v1/functions/greet/runs`])}`);
    assert.equal((await client.start("greet", { args: ["Bo"] }, { idempotencyKey })).id, id);
  }
  await client.start("greet", { args: ["Bo"] }, { idempotencyKey: "two\nlines" });
});

test("a token function that hangs is given up", async () => {
  const token = () => new Promise<string>(() => {});
  const late = { code: "deadline_exceeded", outcome: "not_applied", message: /token/ };
  await assert.rejects(new Client({ urls, token, timeoutMs: 50 }).start("greet"), late);
  const signal = AbortSignal.timeout(50);
  await assert.rejects(new Client({ urls, token }).start("greet", {}, { signal }), {
    name: "TimeoutError",
  });
});

test("a result outlasts an outage, and a proxy that cuts requests", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  let passedMs = 0; // each failed request seems to take 5 seconds
  const now = performance.now.bind(performance);
  context.mock.method(performance, "now", () => now() + passedMs);
  const cutting = await serve(async (asked, answer) => {
    if (passedMs === 45_000) return answer.end(await (await fetch(urls + asked.url)).text());
    passedMs += 5000;
    return passedMs % 2000 ? asked.socket.destroy() : answer.writeHead(504).end("Gateway Timeout");
  });
  const { id } = await client.start("greet", { args: ["Cy"] });
  assert.equal(await new Client({ urls: cutting }).run(id).result(), "Cy.");
  assert.match(warn.mock.calls[0].arguments[0], /no answer in time/);
});

test("a misspelt function is named once", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  const runs = [await client.start("gret"), await client.start("gret")];
  assert.match(runs[0].note ?? "", /no worker has declared gret/);
  const stop = new AbortController();
  const { signal } = stop;
  const results = runs.map((one) => assert.rejects(one.result({ signal }), { name: "AbortError" }));
  while (warn.mock.callCount() < 2) await sleep(20);
  stop.abort();
  await Promise.all(results);
  const said = warn.mock.calls.map((one) => one.arguments[0]).join("\n");
  assert.match(said, /^.*no worker has declared gret.*\n.*gret still waits for a worker.*$/);
});

test("the run of a schedule is started early", async () => {
  const { id } = await first(() => client.runs({ function: "report" }));
  assert.equal((await client.runNow("report")).id, id);
  const round = await first(() => client.runs({ function: "report", ended: true }));
  assert.equal(round.phase, "returned");
});

test("a change whose answer is lost is done once", async () => {
  let count = 0;
  const lossy = await serve((asked, answer) => {
    const isLost = asked.method === "POST" && count++ % 2 === 0;
    const { method, headers } = asked;
    const passed = request(urls + asked.url, { method, headers }, (found) => {
      if (!isLost) return found.pipe(answer.writeHead(found.statusCode ?? 502, found.headers));
      found.resume();
      return count % 4 === 1 ? asked.socket.destroy() : answer.writeHead(502).end("Bad Gateway");
    });
    asked.pipe(passed);
  });
  const unlucky = new Client({ urls: lossy });
  const run = await unlucky.start("collect", { args: [1] });
  for (const part of ["a", "last"]) await run.send("part", part);
  assert.deepEqual(await run.result(), [1, "a"]);
  const date = new Date(Date.now() + 3_600_000);
  for (const after of [date, date.toISOString()]) await unlucky.start("later", { after });
  const later = await all(client.runs({ function: "later", limit: 1 }));
  assert.equal(later.map((one) => one.phase).join(), "planned,planned");
  await unlucky.run(later[0].id).cancel({ force: true });
  await unlucky.run(later[1].id).cancel();
  assert.equal(count, 14);
});

test("runs are found by an argument", async () => {
  const start = (arg: unknown) => client.start("unknown", { args: [arg], after: "1h" });
  const long = "x".repeat(70_000);
  for (const arg of [long, 541, 5410, long, { order: "541" }]) await start(arg);
  const told: unknown[] = [];
  const filter = { function: "unknown", argument: 541, limit: 1 };
  const found = await all(client.runs(filter, { onUnsearched: (all) => told.push(...all) }));
  assert.deepEqual(
    found.map((one) => one.call),
    ['unknown({"order": "541"})', "unknown(541)"],
  );
  assert.deepEqual(told, [{ function: "unknown", reason: "large", count: 2 }]);
  assert.deepEqual((await client.countRuns(filter)).unsearched, told);
  const unset = { function: "unknown", argument: undefined };
  await assert.rejects(client.changeRuns(unset, { action: "cancel" }), /by its id/);
  await client.changeRuns({ function: "unknown" }, { action: "cancel", force: true });
});

test("many runs are counted and changed", async () => {
  const filter = { function: "divide", group: "many" };
  for (let number = 0; number < 3; number++) {
    const run = await client.start("divide", { args: [0], group: "many" });
    await assert.rejects(run.result());
  }
  const { total, counts } = await client.countRuns(filter);
  assert.deepEqual([total, counts.length], [3, 1]);
  const names = ["function", "id", "key", "group", "search", "parent", "cause", "step", "reason"];
  for (const name of [...names, "ended", "phase", "failed", "since", "until", "older_than"]) {
    for (const value of [undefined, null, "", " "]) {
      const cancelled = client.changeRuns({ ...filter, [name]: value }, { action: "cancel" });
      await assert.rejects(cancelled, { name: "TypeError", message: RegExp(`^${name} is empty`) });
    }
  }
  const some = { ...filter, cause: counts[0].value };
  const plan = await client.changeRuns(some, { action: "cancel", force: true, dry_run: true });
  const seen: number[] = [];
  const options = { perSecond: 2, onProgress: (sums: { count: number }) => seen.push(sums.count) };
  const action = { action: "cancel", force: true, id: plan.id } as const;
  const done = await client.changeRuns(some, action, options);
  assert.deepEqual([plan.count, seen, done.effects], [3, [2, 3], plan.effects]);
  assert.equal((await client.countRuns(filter)).total, 0);
});

test("the addresses of two clusters are refused before any effect", async () => {
  const asked: unknown[] = [];
  const other = await serve(({ url }, answer) => {
    asked.push(url);
    answer.end(JSON.stringify({ id: "another" }));
  });
  const mixed = new Client({ urls: [urls, other] });
  const start = () => mixed.start("greet", { args: ["Cy"], key: "in two clusters" });
  const refusal = { code: "clusters_mixed", outcome: "not_applied", message: RegExp(other) };
  await Promise.all([assert.rejects(start(), refusal), assert.rejects(start(), refusal)]);
  await assert.rejects(start(), refusal);
  assert.deepEqual(asked, ["/v1/cluster", "/v1/cluster"]);
  await assert.rejects(client.find("greet", "in two clusters"), { code: "run_not_found" });
});

test("a silent or old node is passed over, or named", async () => {
  const silent = await serve(() => {});
  const old = await serve(({ method }, answer) => {
    const [status, code] = method === "DELETE" ? [405, "method_not_allowed"] : [404, "not_found"];
    const problem = { code, outcome: "not_applied", retryable: false, detail: "" };
    answer.writeHead(status).end(JSON.stringify(problem));
  });
  const mixed = Array.from({ length: 20 }, () => new Client({ urls: [silent, old, urls] }));
  await Promise.all(mixed.map((one) => first(() => one.functions())));
  await assert.rejects(new Client({ urls: old }).start("dispatch"), { code: "server_too_old" });
  await assert.rejects(new Client({ urls: old }).run("1").delete(), { code: "server_too_old" });
  const late = { code: "deadline_exceeded", outcome: "unknown" };
  await assert.rejects(new Client({ urls: silent, timeoutMs: 50 }).start("dispatch"), late);
  const signal = AbortSignal.timeout(50);
  await assert.rejects(new Client({ urls: silent }).run("1").result({ signal }), {
    name: "TimeoutError",
  });
});

test("a large integer keeps its digits", async () => {
  const run = await client.start("power", { args: [60] });
  assert.deepEqual(await run.result(), { id: 2n ** 60n + 1n });
  assert.deepEqual((await all(run.steps())).map((one) => one.value), [2n ** 60n + 1n]);
  const safe = await client.start("power", { args: [52] });
  assert.deepEqual(await safe.result(), { id: 2 ** 52 + 1 });
});

test("a time may be from Temporal, or from a Retry-After header", async (context) => {
  const hour = Temporal.Duration.from({ hours: 1 });
  const since = Temporal.Now.zonedDateTimeISO("Asia/Tokyo").subtract(hour);
  const times = () => [Temporal.Now.instant(), Temporal.Now.zonedDateTimeISO("Asia/Tokyo")];
  for (const after of [hour, ...times().map((now) => now.add(hour))]) {
    await client.start("temporal", { after });
  }
  await client.start("temporal", { after: hour }, { idempotencyKey: "in an hour" });
  const runs = await all(client.runs({ function: "temporal", since }));
  assert.equal(runs.map((one) => one.phase).join(), "planned,planned,planned,planned");

  const end = Temporal.Instant.from("1994-11-06T08:49:37Z");
  context.mock.method(Date, "now", () => end.subtract(hour).epochMilliseconds);
  const dates = ["Sun, 06 Nov 1994 08:49:37 GMT", "Sunday, 06-Nov-94 08:49:37 GMT"];
  const headers = ["3600", "60, 3600", ...dates, "Sun Nov  6 08:49:37 1994"];
  for (const after of [hour, end, end.toZonedDateTimeISO("Asia/Tokyo"), ...headers]) {
    assert.equal(new Later(after).seconds, 3600);
  }
  for (const after of ["soon 1", " ", null as never, Temporal.Now.plainDateTimeISO()]) {
    assert.throws(() => new Later(after), TypeError);
  }
});

test("a redirect is refused with its address", async () => {
  const moved = await serve(({ url }, answer) => {
    answer.writeHead(301, { Location: urls + url }).end();
  });
  const refusal = { code: "bad_answer", outcome: "not_applied", message: RegExp(`to ${urls}/`) };
  await assert.rejects(new Client({ urls: moved }).start("greet", { args: ["Di"] }), refusal);
});

test("no timer is negative if the time is over before a request", async (context) => {
  const timers = context.mock.method(globalThis, "setTimeout");
  let nowMs = 0;
  context.mock.method(performance, "now", () => (nowMs += 100));
  const silent = new Client({ urls: await serve(() => {}), timeoutMs: 50 });
  await assert.rejects(silent.run("1").status(), { code: "deadline_exceeded" });
  assert.ok(timers.mock.calls.every((call) => !(Number(call.arguments[1]) < 0)));
});

test("a worker that is refused acquires nothing", async () => {
  const asked: string[] = [];
  const refusing = await proxy(async (path) => {
    asked.push(path);
    const problem = { code: "bad_request", detail: "no", outcome: "not_applied", retryable: false };
    return Response.json(problem, { status: 400 });
  });
  const working = new Client({ urls: refusing }).work("refused", () => {});
  await assert.rejects(working, { name: "RitornelloError", message: "bad_request: no" });
  assert.ok(asked.every((path) => path.startsWith("/v1/workers/")));
});

test("a job that is on its way to a stopping worker is handed back", async () => {
  const job = await enqueue("stopping");
  const stop = new AbortController();
  const slow = await proxy(async (path, pass) => {
    const response = await pass();
    if (path === "/v1/acquire" && response.status === 200) stop.abort();
    return response;
  });
  await new Client({ urls: slow }).work("stopping", () => "begun", { signal: stop.signal });
  const { phase, attempts } = await job();
  assert.deepEqual([phase, attempts], ["ready", 0]);
});

test("a lease is renewed while its verdict cannot arrive", async (context) => {
  context.mock.method(console, "error", () => {});
  const job = await enqueue("patient");
  const stop = new AbortController();
  let renewals = 0;
  // A proxy that has no node may answer with any status.
  const broken = await proxy(async (path, pass) => {
    if (path.endsWith("/touch")) renewals++;
    const isVerdict = /\/(finish|park)$/.test(path);
    if (!isVerdict || renewals > 6) return pass();
    return new Response("", { status: renewals < 3 ? 404 : 503 });
  });
  const handler = () => (stop.abort(), "shipped");
  const options = { lease_ms: 5000, signal: stop.signal };
  await new Client({ urls: broken }).work("patient", handler, options);
  const { result, attempts } = await job();
  assert.deepEqual([result, attempts], ["shipped", 1]);
});

test("a handler cannot use a function's theme", async () => {
  const refusal = { code: "theme_conflict", message: /dispatch is a durable function/ };
  await assert.rejects(client.work("dispatch", () => {}), refusal);
});
