// Publishes each release that standard input names, and prints the changes to the key "releases".
// The guide "Clients" shows how to generate raftos.d.ts, and how to run this program.
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import createClient from "openapi-fetch";
import { v7 } from "uuid";
import type { components, paths } from "./raftos.js";

const { ENDPOINTS = "", NAME = "", PASSWORD = "" } = process.env;
const endpoints = ENDPOINTS.split(" ");
const api = createClient<paths>();
const headers: Record<string, string> = {};
let member = 0;

type Attempt = { baseUrl: string; headers: typeof headers; signal: AbortSignal };
type Result<T> = { data?: T; error?: unknown; response: Response };

/** Repeats a call at the next member until it succeeds, or is rejected with the status `allowed`. */
async function retry<T>(call: (attempt: Attempt) => Promise<Result<T>>, allowed = 0): Promise<T> {
  for (const deadline = Date.now() + 60_000; ; await sleep(200)) {
    const attempt = { baseUrl: endpoints[member], headers, signal: AbortSignal.timeout(10_000) };
    const { data, error, response } = await call(attempt).catch((error): Partial<Result<T>> => ({ error }));
    if (response?.ok || response?.status === allowed) return data as T;
    if (response && ![503, 504].includes(response.status)) throw new Error(JSON.stringify(error));
    if (Date.now() > deadline) throw new Error("the outcome is unknown", { cause: error });
    member = (member + 1) % endpoints.length;
  }
}

/** Returns the revision at which it counted the release. */
async function publish(name: string): Promise<number> {
  const lock = { name: "publish", holder: "typescript", ttl_ms: 120_000, request_id: v7() };
  const { token } = await retry((attempt) => api.POST("/v1/kv/lock", { ...attempt, body: lock }));

  const count = { key: "releases", request_id: v7() }; // One id for all attempts.
  const { revision } = await retry((attempt) => api.POST("/v1/kv/increment", { ...attempt, body: count }));

  // An upload has no request id. With If-None-Match, a repeated one gets 412.
  const upload = {
    params: { path: { path: `releases/${name}` }, header: { "If-None-Match": "*" } },
    body: readFileSync("notes.txt", "utf8"),
    bodySerializer: (body: string) => body,
  };
  await retry((attempt) => api.PUT("/v1/files/content/{path}", { ...attempt, ...upload }), 412);

  const task = { spec: { argv: ["echo", name] }, request_id: v7() };
  await retry((attempt) => api.POST("/v1/tasks/submit", { ...attempt, body: task }));

  const post = { room: "releases", sender: NAME, text: name, request_id: v7() };
  await retry((attempt) => api.POST("/v1/chat/post", { ...attempt, body: post }));

  const unlock = { name: "publish", token, request_id: v7() };
  await retry((attempt) => api.POST("/v1/kv/unlock", { ...attempt, body: unlock }));
  return revision;
}

/** Prints one member's events after the revision `since`, and advances it. */
async function stream(baseUrl: string): Promise<void> {
  const abort = new AbortController();
  const idle = setTimeout(() => abort.abort(), 5_000);
  const params = { query: { topic: "kv.written", subject: "releases", since } };
  const request = { baseUrl, headers, params, signal: abort.signal, parseAs: "stream" } as const;
  const { data, error, response } = await api.GET("/v1/events", request);
  if (response.status >= 400 && response.status < 500) {
    console.error("cannot watch:", error);
    process.exit(1);
  }
  const pending: components["schemas"]["kv.KeyWritten"][] = [];
  let rest = "";
  for await (const text of data?.pipeThrough(new TextDecoderStream()) ?? []) {
    idle.refresh();
    const messages = (rest + text).split("\n\n");
    rest = messages.pop()!;
    for (const lines of messages) {
      const message = Object.fromEntries([...lines.matchAll(/^(\w+): (.*)$/gm)].map((each) => each.slice(1)));
      if (message.event === "kv.written") pending.push(JSON.parse(message.data));
      if (message.id) {
        // A revision is complete.
        for (const event of pending.splice(0)) console.log(event.key, event.version);
        since = Number(message.id);
      }
    }
  }
}

async function watch(): Promise<never> {
  for (let next = 0; ; next++) {
    await stream(endpoints[next % endpoints.length]).catch(() => "the connection failed");
    await sleep(200);
  }
}

const login = { user: NAME, password: PASSWORD };
const { token } = await retry((attempt) => api.POST("/v1/login", { ...attempt, body: login }));
headers.Authorization = `Bearer ${token}`;

const params = { query: { prefix: "releases" } };
let { revision: since = 0 } = await retry((attempt) => api.GET("/v1/kv/list", { ...attempt, params }));
void watch();

let last = 0;
for await (const name of createInterface({ input: process.stdin })) last = await publish(name);
for (const deadline = Date.now() + 60_000; since < last; await sleep(50)) {
  if (Date.now() > deadline) throw new Error("the watch did not catch up");
}
process.exit(0);
