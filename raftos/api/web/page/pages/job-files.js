// Copies a job into the job folder of its new owner, because a job stores its outputs beside its manifest.
// The formats are those of raftos/launcher/layout.py.

import { ask, command, me } from "../live.js";
import { contentUrl, parentOf } from "./file-paths.js";

const HASHES = /\b[0-9a-f]{64}\b/g;
/** Browsers allow six connections to a member, and the page needs the others to stay current. */
const PARALLEL = 3;

const escaped = (name) =>
  name.replace(/[/{%]|^\.(?=\.?$)/g, (letter) => `%${letter.charCodeAt(0).toString(16).toUpperCase()}`);
const ignoreMissing = (error) => (error.status === 404 ? null : Promise.reject(error));

const read = (folder, hash) => ask(contentUrl(`${folder}/${hash}`), { wait_ms: 60_000 });

/** The hashes of a manifest or an order, and of everything that it or its own indexes name. */
async function hashesUnder(folder, hash) {
  const top = await read(folder, hash);
  const indexes = [top];
  for (const nested of [...top.shards, top.project].filter(Boolean)) indexes.push(await read(folder, nested));
  return [hash, ...(JSON.stringify(indexes).match(HASHES) ?? [])];
}

/** Returns the path of the same manifest in the team's or caller's folder. `env` has the variables that raftos has set. */
export async function ownManifest(manifest, env, team) {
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
