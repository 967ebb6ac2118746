// Uses openapi-fetch with the types that openapi-typescript makes from a server's /openapi.json.
// It has no casts. Each `@ts-expect-error` is a mistake that the types must catch.

import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { components, paths } from "./ritornello.js";

type Session = components["schemas"]["SessionView"];
type SessionEvent = components["schemas"]["EventData"];

const api = createClient<paths>({ baseUrl: process.argv[2] });
const decode = (data = "") => JSON.parse(Buffer.from(data, "base64").toString());

async function work() {
  const path = { theme: "ship", key: "a/b ü" };
  const order = { key: path.key, json: { items: [1, 2] }, repeat_after: 0 };
  const created = await api.POST("/v1/themes/{theme}/sessions", {
    params: { path, header: { "Idempotency-Key": "order-1", "Ritornello-Timeout": 60 } },
    body: order,
  });
  assert(created.data);
  const { id } = created.data;

  const twice = await api.POST("/v1/themes/{theme}/sessions", { params: { path }, body: order });
  assert(twice.error?.code === "key_conflict");
  assert.deepEqual([twice.error.holder, twice.error.phase], [id, "ready"]);

  const due = await api.POST("/v1/acquire", {
    params: { query: { themes: ["ship", 7], wait: 20 } },
  });
  assert(due.data);
  const [session] = due.data.sessions;
  assert.deepEqual(decode(session.chunks?.[0]), order.json);

  const held = { path: { id }, header: { "Ritornello-Epoch": session.epoch } };
  await api.POST("/v1/sessions/{id}/send", {
    params: { path: { id } },
    body: { name: "paid", json: 999 },
  });
  await api.POST("/v1/sessions/{id}/publish", { params: held, body: { name: "kg", json: 2 } });
  const early = await api.POST("/v1/sessions/{id}/finish", { params: held, body: { seen: 0 } });
  assert.equal(early.error?.count, 1);
  await api.POST("/v1/sessions/{id}/finish", {
    params: held,
    body: { json: "label 7", keep: "1h", seen: 1 },
  });

  const done = await api.GET("/v1/themes/{theme}/keys/{key}", {
    params: { path: { theme: session.theme, key: path.key }, query: { wait: 0.5 } },
  });
  assert(done.data?.phase === "done");
  assert.equal(decode(done.data.chunks?.[0]), "label 7");
  const weight = await api.GET("/v1/sessions/{id}", {
    params: { path: { id }, query: { value: "kg", wait: "1m" } },
  });
  assert.equal(decode(weight.data?.value), 2);
  const plain = await api.GET("/v1/sessions/{id}", {
    params: { path: { id } },
    headers: { Accept: "application/octet-stream" },
    parseAs: "text",
  });
  assert.equal(plain.data, '"label 7"');
}

async function transact() {
  const { data } = await api.POST("/v1/txn", {
    body: {
      operations: [
        { op: "new", theme: "bill", key: "1", json: { euros: 5 }, repeat_after: "1h" },
        { op: "new", theme: "bill", key: "2", repeat_after: 60 },
      ],
    },
  });
  assert.equal(data?.results.length, 2);
  const taken = await api.POST("/v1/themes/{theme}/keys/{key}/acquire", {
    params: { path: { theme: "bill", key: "1" } },
  });
  assert(taken.data);
  const { id, epoch } = taken.data;
  const { error } = await api.POST("/v1/txn", {
    body: { operations: [{ op: "remove", id, epoch: epoch + 1 }] },
  });
  assert(error?.cause?.code === "lease_lost");
  assert.deepEqual([error.position, error.cause.current_epoch], [0, epoch]);
}

async function list() {
  const sessions: Session[] = [];
  let cursor: string | undefined;
  do {
    const { data, error } = await api.GET("/v1/themes/{theme}/sessions", {
      params: { path: { theme: "bill" }, query: { limit: 1, cursor } },
    });
    if (error) throw new Error(error.detail);
    sessions.push(...data.sessions);
    cursor = data.cursor ?? undefined;
  } while (cursor);
  assert.equal(sessions.map((one) => one.key).join(), "1,2");
  const old = await api.GET("/v1/sessions", { params: { query: { older_than: 3600 } } });
  assert.deepEqual(old.data?.sessions, []);
}

async function follow() {
  const { data } = await api.GET("/v1/events", {
    params: { query: { theme: "ship", kind: "done", from: "0" } },
    parseAs: "stream",
  });
  assert(data);
  let text = "";
  for await (const piece of data.pipeThrough(new TextDecoderStream())) {
    text += piece;
    const found = /^event: done\ndata: (.*)\n/m.exec(text);
    if (found) {
      const event: SessionEvent = JSON.parse(found[1]);
      return assert.equal(event.theme_name, "ship");
    }
  }
  assert.fail(text);
}

export async function mistakes(session: Session) {
  // @ts-expect-error
  await api.POST("/v1/acquire", { params: { query: { wait: true } } });
  // @ts-expect-error
  await api.POST("/v1/txn", { body: { operations: [{ op: "finish", id: session.id }] } });
  // @ts-expect-error
  await api.POST("/v1/sessions/{id}/send", { params: { path: session }, body: { json: 1 } });
  // @ts-expect-error
  return session.phase === "finished";
}

await work();
await transact();
await list();
await follow();
