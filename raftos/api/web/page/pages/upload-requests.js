// The requests of an upload: for one file, and for a bundle of small ones.
//
// An item has a `path`, a `file` and, once it is checked, `stored`: the version at its path, or null. Every write is
// rejected if that has changed.

import { ask, credential } from "../live.js";
import { contentUrl } from "./file-paths.js";

/** Well above the 30 s for which a member holds an upload without a quorum. */
const STALL_MS = 120_000;
/** Slightly above the time for which a member holds a query. */
const CHECK_MS = 15_000;
export const INTERRUPTED = "the upload was interrupted";
export const NO_QUORUM = "this member has no quorum";
const CHANGED = "another client changed this file meanwhile";

/** The version and the ETag of the file at `path`, or null. The upload itself explains any rejection. */
export async function storedAt(path, signal) {
  const response = await fetch(contentUrl(path), {
    method: "HEAD",
    headers: credential(),
    cache: "no-store",
    signal: AbortSignal.any([signal, AbortSignal.timeout(STALL_MS)]),
  }).catch(() => Promise.reject(new Error("the member did not respond")));
  const { headers } = response;
  if (response.ok) return { version: headers.get("raftos-version"), etag: headers.get("etag") };
  if (response.status === 503 && headers.get("raftos-quorum") === "lost") throw new Error(NO_QUORUM);
  return null;
}

function storedOf({ ok: status, error } = {}) {
  if (error?.code === "not_found") return null;
  return status?.kind === "file" && status.version_id
    ? { version: status.version, id: status.version_id }
    : undefined;
}

/** For each item, the version and its `id`, or null without a file. Undefined if only `storedAt` can tell. */
export async function storedAtEach(items, signal) {
  const body = { items: items.map(({ path }) => ({ query: { type: "files.stat", path } })) };
  const { results } = await ask("/v1/batch", { body, signal, wait_ms: CHECK_MS }).catch(() => ({
    results: [],
  }));
  return items.map((_, at) => storedOf(results[at]));
}

function errorOf({ status, response }) {
  const message = status === 412 ? CHANGED : (response?.error?.message ?? `HTTP status ${status}`);
  return Object.assign(new Error(message), { status });
}

/** Sends a request, and returns its JSON response. `fetch` would report no progress. */
function send({ method, url, headers, body }, signal, onProgress) {
  if (signal.aborted) return Promise.reject(new Error(INTERRUPTED));
  const request = new XMLHttpRequest();
  const abort = () => request.abort();
  let timer = setTimeout(abort, STALL_MS);
  signal.addEventListener("abort", abort);
  request.upload.onprogress = ({ loaded }) => {
    clearTimeout(timer);
    timer = setTimeout(abort, STALL_MS);
    onProgress(loaded);
  };
  request.open(method, url);
  request.responseType = "json";
  for (const [name, value] of Object.entries({ ...credential(), ...headers }))
    request.setRequestHeader(name, value);
  return new Promise((resolve, reject) => {
    request.onload = () => (request.status < 300 ? resolve(request.response) : reject(errorOf(request)));
    request.onerror = () => reject(new Error("the connection failed, or the file could not be read"));
    request.onabort = () =>
      reject(new Error(signal.aborted ? INTERRUPTED : `no progress for ${STALL_MS / 1000} s`));
    request.send(body);
  }).finally(() => {
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
  });
}

/** Writes one file. Its `stored` must come from `storedAt`. */
export function put({ path, file, stored }, signal, onProgress) {
  const headers = stored ? { "If-Match": stored.etag } : { "If-None-Match": "*" };
  return send({ method: "PUT", url: contentUrl(path), headers, body: file }, signal, onProgress);
}

/** An entry of `files.put_many`. It has no SHA-256, which browsers compute only with TLS or on localhost. */
export async function bundleEntry({ path, file, stored }) {
  const content = new Uint8Array(await file.arrayBuffer());
  const content_base64 = btoa(String.fromCharCode.apply(null, content));
  return { path, content_base64, expect_version: stored?.id ?? 0 };
}

/** Writes the results of `bundleEntry`. Returns an error message for each, or null if it was stored. */
export async function putBundle(files, signal) {
  const headers = { "Content-Type": "application/json" };
  const request = { method: "POST", url: "/v1/files/put_many", headers, body: JSON.stringify({ files }) };
  const { items } = await send(request, signal, () => {});
  return items.map(({ code, message }, at) => {
    const isReplacing = files[at].expect_version !== 0;
    if (code === "conflict" && isReplacing) return CHANGED;
    return code ? message : null;
  });
}
