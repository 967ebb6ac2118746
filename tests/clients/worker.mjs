// A worker that knows only docs/protocol.md: node worker.mjs THEME URL...
//
// It appends three chunks to each session, and then gives the verdict that the session's key begins
// with. It prints a line of JSON for each event, and stops when its standard input ends.

import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import WebSocket from "ws";

const [THEME, ...NODES] = process.argv.slice(2);
const CAPACITY = 16;
const HEARTBEAT_MS = 1000;
const SILENCE_MS = 4000;
const STEPS = ["packed", "weighed", "labelled"];
const VERDICTS = {
  remove: {},
  finish: { text: "shipped", keep: "1h" },
  park: { reason: "no such street" },
  store: { repeat_after: "1h" },
};
const UNANSWERED = { error: { code: "unanswered", outcome: "unknown", retryable: true } };

const report = (event, fields) => console.log(JSON.stringify({ event, ...fields }));
const isFinal = (error) => error.outcome === "not_applied" && !error.retryable;

class Connection {
  #socket;
  #silence;
  #heartbeats;
  #open = new Map();
  #seq = 0;
  isLeft = false;

  // Resolves to the connection after `hello`, or to null.
  static open(url) {
    return new Promise((resolve) => new Connection(url, resolve));
  }

  constructor(url, greeted) {
    const socket = new WebSocket(`${url.replace("http", "ws")}/v1/operate`, "ritornello.json.v1");
    this.#socket = socket;
    this.#silence = setTimeout(() => {
      leave(this, "silent");
      socket.terminate();
    }, SILENCE_MS);
    socket.on("error", () => {}); // `close` follows
    socket.on("close", () => {
      clearTimeout(this.#silence);
      leave(this, "closed");
      greeted(null);
    });
    socket.on("message", (frame) => {
      for (const one of [JSON.parse(frame)].flat()) {
        if (this.isLeft) return;
        if (!one.error) this.#silence.refresh();
        if (one.push === "hello") {
          this.name = one.consumer;
          this.#heartbeats = setInterval(() => this.ask({ op: "heartbeat" }), HEARTBEAT_MS);
          greeted(this);
        } else if (one.push) {
          pushed(this, one);
        } else {
          this.#open.get(one.seq)(one);
          this.#open.delete(one.seq);
        }
      }
    });
  }

  ask(request) {
    if (this.isLeft) return Promise.resolve(UNANSWERED);
    const seq = ++this.#seq;
    this.#socket.send(JSON.stringify({ ...request, seq }));
    return new Promise((resolve) => this.#open.set(seq, resolve));
  }

  // Stop listening. The socket stays open, so that its sessions can be resumed.
  leave() {
    this.isLeft = true;
    clearInterval(this.#heartbeats);
    for (const resolve of this.#open.values()) resolve(UNANSWERED);
  }

  close() {
    this.#socket.close(1000);
  }
}

const held = new Set();
let turn = 0;
let current = null; // the connection that has all sessions; null while the worker moves
let ready = move();

function leave(connection, why) {
  connection.leave();
  if (connection !== current) return;
  report("left", { why, held: held.size });
  current = null;
  ready = move(connection);
}

// Connect to the next node that works, and bring all sessions there.
async function move(old) {
  const tried = [];
  for (let failures = 0; ; failures++) {
    await sleep(Math.random() * Math.min(20 * 2 ** failures, 1000));
    const node = turn++ % NODES.length;
    const connection = await Connection.open(NODES[node]);
    if (connection === null) continue;
    const was = tried.map((one) => one.name).slice(-64);
    tried.push(connection);
    if (!(await resume(connection, was)) || connection.isLeft) {
      connection.leave();
      continue;
    }
    for (const one of [old, ...tried.slice(0, -1)]) one?.close();
    current = connection;
    report("connected", { node });
    credit(CAPACITY - held.size);
    return;
  }
}

// Returns whether it is now known of each session if the worker holds it.
async function resume(connection, was) {
  const sessions = [...held];
  if (sessions.length === 0) return true;
  const named = sessions.map(({ id, epoch }) => ({ id, epoch }));
  const answer = await connection.ask({ op: "resume", sessions: named, was });
  if (answer.error) return false;
  answer.sessions.forEach(({ error, epoch, revision }, position) => {
    if (!error) Object.assign(sessions[position], { epoch, revision });
    else if (isFinal(error)) held.delete(sessions[position]);
  });
  return answer.sessions.every(({ error }) => !error || isFinal(error));
}

async function credit(count) {
  const connection = current;
  const answer = await connection?.ask({ op: "credit", themes: [THEME], count });
  if (answer?.error) leave(connection, answer.error.code);
}

function release(session) {
  if (held.delete(session)) credit(1);
}

function pushed(connection, push) {
  if (push.push === "session") {
    held.add(push.session);
    work(push.session);
  } else if (push.push === "lease_lost") {
    for (const one of held) if (one.id === push.id && one.epoch === push.epoch) release(one);
  } else if (push.push === "draining") {
    // Sessions that are on their way arrive before the answer to a heartbeat.
    connection.ask({ op: "heartbeat" }).then(() => leave(connection, "draining"));
  }
}

async function connected() {
  while (current === null) await ready;
  return current;
}

// Send a request until the answer is a result or a final error.
async function insist(request) {
  for (;;) {
    const connection = await connected();
    const { error } = await connection.ask(request);
    if (!error || isFinal(error)) return !error;
    leave(connection, error.code);
  }
}

// Change a session once. Returns false if the session was lost first.
async function change(session, fields) {
  const before = session.revision;
  let request;
  for (;;) {
    const connection = await connected();
    if (session.revision > before) return true; // `resume` has shown that it was done
    if (!held.has(session)) {
      // Either the unanswered verdict has ended the epoch, or the lease has. Its key tells which.
      return request?.idempotency_key !== undefined && insist(request);
    }
    request = { ...fields, id: session.id, epoch: session.epoch };
    if (fields.op in VERDICTS) {
      request.idempotency_key = `verdict-${session.id}-${session.epoch}`;
      request.remember_for = "5m";
    }
    const { error, revision } = await connection.ask(request);
    if (!error) {
      session.revision = revision;
      return true;
    }
    if (["lease_lost", "session_not_found"].includes(error.code)) return false;
    if (isFinal(error)) throw new Error(`${fields.op}: ${error.detail}`);
    leave(connection, error.code);
  }
}

async function work(session) {
  const { key, chunks } = session;
  const op = key.split("-")[0];
  const changes = STEPS.slice(chunks.length - 1).map((text) => ({ op: "append", text }));
  report("began", { key });
  let isHeld = true;
  for (const fields of [...changes, { op, ...VERDICTS[op] }]) {
    await sleep(Math.random() * 40);
    isHeld &&= await change(session, fields);
  }
  report(isHeld ? "ended" : "lost", { key });
  release(session);
}

await once(process.stdin.resume(), "end");
const last = await connected();
current = null;
last.close();
