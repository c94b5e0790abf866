// Uploads files and dropped folders. A failure is recorded, and the other files continue.

import { number } from "../lib.js";
import { command, credential, hasLostQuorum } from "../live.js";
import { contentUrl, under } from "./file-paths.js";

/** Browsers allow six connections to a member, and the page needs the others to stay current. */
const PARALLEL = 2;
/** Well above the 30 s for which a member holds an upload without a quorum. */
const STALL_MS = 120_000;
export const INTERRUPTED = "the upload was interrupted";
const NO_QUORUM = "this member has no quorum";

/** The files and folders of a drop event. Call it before the handler returns, which empties the event. */
export const droppedSources = ({ dataTransfer }) =>
  [...dataTransfer.items]
    .filter((item) => item.kind === "file")
    .map((item) => item.webkitGetAsEntry() ?? item.getAsFile());

async function childrenOf(directory) {
  const reader = directory.createReader();
  const children = [];
  for (;;) {
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (!batch.length) return children;
    children.push(...batch);
  }
}

const fileOf = (source) =>
  source instanceof File ? source : new Promise((resolve, reject) => source.file(resolve, reject));

/** The version and the ETag of the file at `path`, or null. The upload itself explains any rejection. */
async function storedAt(path, signal) {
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

function confirmReplacing(existing) {
  const [{ path, stored }] = existing;
  if (existing.length === 1) return confirm(`${path} exists. Replace version ${stored.version}?`);
  return confirm(`${number(existing.length)} files exist, such as ${path}. Replace them? Cancel skips them.`);
}

/** Writes the file, unless its path has changed since `stored` was read. `fetch` would report no progress. */
function put({ path, file, stored }, signal, onProgress) {
  const request = new XMLHttpRequest();
  const abort = () => request.abort();
  let timer = setTimeout(abort, STALL_MS);
  signal.addEventListener("abort", abort);
  request.upload.onprogress = ({ loaded }) => {
    clearTimeout(timer);
    timer = setTimeout(abort, STALL_MS);
    onProgress(loaded);
  };
  request.open("PUT", contentUrl(path));
  request.responseType = "json";
  const condition = stored ? { "If-Match": stored.etag } : { "If-None-Match": "*" };
  for (const [name, value] of Object.entries({ ...credential(), ...condition }))
    request.setRequestHeader(name, value);
  return new Promise((resolve, reject) => {
    request.onload = () => {
      if (request.status < 300) resolve();
      else if (request.status === 412) reject(new Error("another client changed this file meanwhile"));
      else reject(new Error(request.response?.error?.message ?? `HTTP status ${request.status}`));
    };
    request.onerror = () => reject(new Error("the connection failed, or the file could not be read"));
    request.onabort = () =>
      reject(new Error(signal.aborted ? INTERRUPTED : `no progress for ${STALL_MS / 1000} s`));
    request.send(file);
  }).finally(() => {
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
  });
}

/** One drop, or one choice of files. It calls `onChange` whenever its public fields have changed. */
export class Upload {
  /** "checking", "sending" or "finished". */
  phase = "checking";
  foundCount = 0;
  checkedCount = 0;
  storedCount = 0;
  skippedCount = 0;
  totalBytes = 0;
  sentBytes = 0;
  /** Each has a `path` and a `message`. */
  failures = [];
  /** The paths that are not yet stored, skipped or failed. */
  unfinished = new Set();

  #files = [];
  #emptyFolders = [];
  #stopped = new AbortController();
  #onChange;

  constructor(onChange) {
    this.#onChange = onChange;
  }

  /** `sources` are Files or FileSystemEntries. */
  async run(folder, sources) {
    await this.#collect(folder, sources);
    const files = await this.#check();
    this.phase = "sending";
    this.totalBytes = files.reduce((sum, { file }) => sum + file.size, 0);
    await this.#forEach(files, (item) => this.#send(item));
    await this.#forEach(this.#emptyFolders, async ({ path }) => {
      await command("files/mkdir", { path });
      this.unfinished.delete(path);
    });
    this.phase = "finished";
    this.#onChange();
  }

  stop() {
    this.#stopped.abort();
  }

  async #collect(folder, sources) {
    const items = sources.map((source) => ({ path: under(folder, source.name), source }));
    for (const { path } of items) this.unfinished.add(path);
    await this.#forEach(items, async ({ path, source }) => {
      // Chromium gives such an entry no name, and reads its parent in its place.
      if (!source.name) throw new Error("a name in this folder is not valid UTF-8");
      if (source.isDirectory) {
        const children = await childrenOf(source);
        if (!children.length) this.#emptyFolders.push({ path });
        else this.unfinished.delete(path);
        await this.#collect(path, children);
      } else {
        this.foundCount += 1;
        this.#files.push({ path, file: await fileOf(source) });
      }
    });
  }

  /** Returns the files to send, after one question about all those that exist. */
  async #check() {
    const { signal } = this.#stopped;
    const checked = [];
    await this.#forEach(this.#files, async (item) => {
      // Without a quorum, the member would hold the request for each further file for 10 s.
      if (this.failures.at(-1)?.message === NO_QUORUM && (await hasLostQuorum())) throw new Error(NO_QUORUM);
      const stored = await storedAt(item.path, signal);
      this.checkedCount += 1;
      checked.push({ ...item, stored });
    });
    const existing = checked.filter(({ stored }) => stored);
    if (signal.aborted || !existing.length || confirmReplacing(existing)) return checked;
    this.skippedCount = existing.length;
    for (const { path } of existing) this.unfinished.delete(path);
    return checked.filter(({ stored }) => !stored);
  }

  async #send(item) {
    let reportedBytes = 0;
    await put(item, this.#stopped.signal, (sentBytes) => {
      this.sentBytes += sentBytes - reportedBytes;
      reportedBytes = sentBytes;
      this.#onChange();
    });
    this.storedCount += 1;
    this.unfinished.delete(item.path);
  }

  /** Runs `action` for each item, and records its error under the item's `path`. */
  async #forEach(items, action) {
    const queue = items.values();
    const work = async () => {
      for (const item of queue) {
        if (this.#stopped.signal.aborted) return;
        this.#onChange();
        try {
          await action(item);
        } catch (error) {
          this.unfinished.delete(item.path);
          this.failures.push({ path: item.path, message: error.message });
        }
      }
    };
    await Promise.all(Array.from({ length: PARALLEL }, work));
  }
}
