// Stages the files of a task's copy. They go to its owner's job folder, because a job stores its outputs there.
// The formats are those of raftos/launcher/layout.py.

import { Refused, ask, command, credential, me, noResponse } from "../live.js";
import { contentUrl, parentOf } from "./file-paths.js";

const HASHES = /\b[0-9a-f]{64}\b/g;
/** Browsers allow six connections to a member, and the page needs the others to stay current. */
const PARALLEL = 3;
/** A manifest can list 100,000 files, and so can a copy's stored inputs. */
const TIMEOUT_MS = 60_000;

const escaped = (name) =>
  name.replace(/[/{%]|^\.(?=\.?$)/g, (letter) => `%${letter.charCodeAt(0).toString(16).toUpperCase()}`);
const ignoreMissing = (error) => (error.status === 404 ? null : Promise.reject(error));

const read = (folder, hash) => ask(contentUrl(`${folder}/${hash}`), { wait_ms: TIMEOUT_MS });

/** The hashes of a manifest or an order, and of everything that it or its own indexes name. */
async function hashesUnder(folder, hash) {
  const top = await read(folder, hash);
  const indexes = [top];
  for (const nested of [...top.shards, top.project].filter(Boolean)) indexes.push(await read(folder, nested));
  return [hash, ...(JSON.stringify(indexes).match(HASHES) ?? [])];
}

/** Returns the path of the same manifest in the team's or caller's folder. `env` has the variables that raftos has set. */
async function ownManifest(manifest, env, team) {
  const root = `/.jobs/${escaped(team || me.value.works_as || me.value.name)}`;
  if (manifest.startsWith(`${root}/`)) return manifest;
  if (env.RAFTOS_FLOW_AFTER)
    throw new Error("This step reads the outputs of another user's flow, so only that user can copy it.");
  const folder = parentOf(manifest);
  const own = manifest.slice(folder.length + 1);
  const found = [];
  for (const index of [own, env.RAFTOS_JOB_ORDER].filter(Boolean))
    found.push(await hashesUnder(folder, index));
  const queue = new Set(found.flat()).values();
  const copy = async () => {
    // Not every hash is that of a file: a root of stored inputs is not.
    for (const hash of queue)
      await command("files/copy", { path: `${folder}/${hash}`, to: `${root}/staged/${hash}` }).catch(
        ignoreMissing,
      );
  };
  await Promise.all(Array.from({ length: PARALLEL }, copy));
  return `${root}/staged/${own}`;
}

async function upload(path, text) {
  const request = {
    method: "PUT",
    body: text,
    headers: credential(),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  };
  const response = await fetch(contentUrl(path), request).catch(noResponse);
  if (!response.ok) throw new Refused((await response.json().catch(() => null))?.error, response.status);
}

/**
 * Returns the `spec` and `items` of a copy with today's stored inputs, and with `line` as its command unless that
 * is null. `spec` is null if the original is an update, and no item is out of date.
 */
export async function prepareCopy({ id, spec, items, line, name, team, together }) {
  const body = { id, spec, items, command: line, name, team, together };
  if (spec.job) {
    const path = await ownManifest(spec.job.manifest, spec.env, team);
    body.spec = { ...spec, job: { ...spec.job, manifest: path } };
    if (spec.job.role?.endsWith("_driver")) return { spec: body.spec, items };
    body.manifest = await ask(contentUrl(path), { wait_ms: TIMEOUT_MS });
  }
  const headers = { "Raftos-Timeout-Ms": `${TIMEOUT_MS}` };
  const copy = await ask("/v1/jobs/prepare_copy", { body, headers, wait_ms: TIMEOUT_MS });
  for (const [hash, text] of Object.entries(copy.contents)) {
    await upload(`${parentOf(copy.spec.job.manifest)}/${hash}`, text);
  }
  return copy;
}
