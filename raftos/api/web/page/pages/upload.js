// Uploads files and dropped folders. A failure is recorded, and the other files continue.

import { number } from "../lib.js";
import { command, hasLostQuorum } from "../live.js";
import { under } from "./file-paths.js";
import { NO_QUORUM, bundleEntry, put, putBundle, storedAt, storedAtEach } from "./upload-requests.js";

/** Browsers allow six connections to a member, and the page needs the others to stay current. */
const PARALLEL = 2;
/** The limit of `files.put_many`. */
const MAX_BUNDLED_FILES = 100;
/** In base64, a full bundle stays below the 4 MiB of a request. */
const MAX_BUNDLED_FILE_BYTES = 24 * 1024;
/** Drawing a folder takes longer than storing a small file. */
const REDRAW_MS = 200;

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

function confirmReplacing(existing) {
  const [{ path, stored }] = existing;
  if (existing.length === 1) return confirm(`${path} exists. Replace version ${stored.version}?`);
  return confirm(`${number(existing.length)} files exist, such as ${path}. Replace them? Cancel skips them.`);
}

const inGroups = (items, size) =>
  Array.from({ length: Math.ceil(items.length / size) }, (_, at) => items.slice(at * size, (at + 1) * size));

/** Runs `action` for each item, a few at a time, until `signal` aborts. */
async function inParallel(items, signal, action) {
  const queue = items.values();
  const work = async () => {
    for (const item of queue) {
      if (signal.aborted) return;
      await action(item);
    }
  };
  await Promise.all(Array.from({ length: PARALLEL }, work));
}

const isSmall = ({ file }) => file.size <= MAX_BUNDLED_FILE_BYTES;
/** A bundle names the version that it replaces by its id. */
const fitsBundle = (item) => isSmall(item) && (!item.stored || Boolean(item.stored.id));

/** One drop, or one choice of files. It calls `onChange` at a fixed rate while it runs, and at its end. */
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
    const redrawing = setInterval(this.#onChange, REDRAW_MS);
    try {
      const collected = this.#collect(folder, sources);
      this.#onChange();
      await collected;
      await this.#sendAll(await this.#check());
    } finally {
      clearInterval(redrawing);
      this.phase = "finished";
      this.#onChange();
    }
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
    const accept = (item, stored) => {
      this.checkedCount += 1;
      checked.push({ ...item, stored });
    };
    const unchecked = this.#files.filter((item) => !isSmall(item));
    await inParallel(inGroups(this.#files.filter(isSmall), MAX_BUNDLED_FILES), signal, async (group) => {
      const found = (await hasLostQuorum()) ? [] : await storedAtEach(group, signal);
      group.forEach((item, at) => (found[at] === undefined ? unchecked.push(item) : accept(item, found[at])));
    });
    await this.#forEach(unchecked, async (item) => {
      // Without a quorum, the member would hold the request for each further file for 10 s.
      if (this.failures.at(-1)?.message === NO_QUORUM && (await hasLostQuorum())) throw new Error(NO_QUORUM);
      accept(item, await storedAt(item.path, signal));
    });
    const existing = checked.filter(({ stored }) => stored);
    if (signal.aborted || !existing.length || confirmReplacing(existing)) return checked;
    this.skippedCount = existing.length;
    for (const { path } of existing) this.unfinished.delete(path);
    return checked.filter(({ stored }) => !stored);
  }

  async #sendAll(files) {
    this.phase = "sending";
    this.totalBytes = files.reduce((sum, { file }) => sum + file.size, 0);
    const bundles = inGroups(files.filter(fitsBundle), MAX_BUNDLED_FILES);
    await inParallel(bundles, this.#stopped.signal, (bundle) => this.#sendBundle(bundle));
    const others = files.filter((item) => !fitsBundle(item));
    await this.#forEach(others, (item) => this.#send(item));
    await this.#forEach(this.#emptyFolders, async ({ path }) => {
      await command("files/mkdir", { path });
      this.unfinished.delete(path);
    });
  }

  async #send(item) {
    let reportedBytes = 0;
    await put(item, this.#stopped.signal, (sentBytes) => {
      this.sentBytes += sentBytes - reportedBytes;
      reportedBytes = sentBytes;
    });
    this.#recordStored(item);
  }

  async #sendBundle(items) {
    const read = async (item) => ({
      item,
      entry: await bundleEntry(item).catch((error) => this.#recordFailure(item, error.message)),
    });
    const readable = (await Promise.all(items.map(read))).filter(({ entry }) => entry);
    if (readable.length) await this.#commit(readable);
  }

  async #commit(bundled) {
    let problems;
    try {
      problems = await putBundle(
        bundled.map(({ entry }) => entry),
        this.#stopped.signal,
      );
    } catch (error) {
      // One file's name or grant rejects the whole bundle, and the others must still be stored.
      if ([400, 403].includes(error.status) && bundled.length > 1) {
        for (const half of inGroups(bundled, Math.ceil(bundled.length / 2))) await this.#commit(half);
        return;
      }
      problems = bundled.map(() => error.message);
    }
    bundled.forEach(({ item }, at) => {
      this.sentBytes += item.file.size;
      if (problems[at] === null) this.#recordStored(item);
      else this.#recordFailure(item, problems[at]);
    });
  }

  #recordStored({ path }) {
    this.storedCount += 1;
    this.unfinished.delete(path);
  }

  #recordFailure({ path }, message) {
    this.unfinished.delete(path);
    this.failures.push({ path, message });
  }

  /** Runs `action` for each item, and records its error under the item's `path`. */
  #forEach(items, action) {
    const attempt = (item) => action(item).catch((error) => this.#recordFailure(item, error.message));
    return inParallel(items, this.#stopped.signal, attempt);
  }
}
