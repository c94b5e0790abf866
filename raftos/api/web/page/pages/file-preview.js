// Shows the start of a text file, or a raster image. It never runs a file: HTML and SVG are shown as text.

import { bytes, html, useEffect, useState } from "../lib.js";
import { Refused, credential, noResponse } from "../live.js";
import { contentUrl } from "./file-paths.js";

const MAX_TEXT_BYTES = 64 * 1024;
const MAX_IMAGE_BYTES = 8 * 1024 * 1024;
const TIMEOUT_MS = 60_000;
/** The formats that cannot contain a script, by extension. */
const IMAGE_TYPES = new Map([
  ["avif", "image/avif"],
  ["bmp", "image/bmp"],
  ["gif", "image/gif"],
  ["jpeg", "image/jpeg"],
  ["jpg", "image/jpeg"],
  ["png", "image/png"],
  ["webp", "image/webp"],
]);

async function readStart({ path, version }, sizeBytes, signal) {
  const response = await fetch(`${contentUrl(path)}?version=${version}&consistency=stale`, {
    headers: { ...credential(), Range: `bytes=0-${sizeBytes - 1}` },
    cache: "no-store",
    signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]),
  }).catch(noResponse);
  if (!response.ok) throw new Refused((await response.json()).error, response.status);
  return response.arrayBuffer();
}

/** The content security policy allows `data:` URLs for images. */
const dataUrl = (blob) =>
  new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(blob);
  });

async function loadImage(stat, type, signal) {
  if (stat.size_bytes > MAX_IMAGE_BYTES)
    return { note: `No preview: the image is larger than ${bytes(MAX_IMAGE_BYTES)}.` };
  const content = await readStart(stat, stat.size_bytes, signal);
  return { image: await dataUrl(new Blob([content], { type })) };
}

/** Returns null for binary content. If `isCut`, the last character may be incomplete. */
function decodeText(content, isCut) {
  if (new Uint8Array(content).includes(0)) return null;
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(content, { stream: isCut });
  } catch {
    return null;
  }
}

async function loadText(stat, signal) {
  const isCut = stat.size_bytes > MAX_TEXT_BYTES;
  const text = decodeText(await readStart(stat, MAX_TEXT_BYTES, signal), isCut);
  if (text === null) return { note: "No preview: the file is not UTF-8 text." };
  if (!isCut) return { text };
  return { text, note: `The first ${bytes(MAX_TEXT_BYTES)} of ${bytes(stat.size_bytes)}.` };
}

async function load(stat, signal) {
  if (stat.size_bytes === 0) return { note: "The file is empty." };
  const type = IMAGE_TYPES.get(stat.path.split(".").at(-1).toLowerCase());
  try {
    return await (type ? loadImage(stat, type, signal) : loadText(stat, signal));
  } catch (error) {
    return { note: `No preview: ${error.message}` };
  }
}

export function Preview({ stat }) {
  const [{ text, image, note }, setPreview] = useState({ note: "Loading …" });
  useEffect(() => {
    const request = new AbortController();
    load(stat, request.signal).then((preview) => {
      if (!request.signal.aborted) setPreview(preview);
    });
    return () => request.abort();
  }, [stat.path, stat.version, stat.modified_ms]);
  const reportInvalid = () => setPreview({ note: "No preview: the file is not a valid image." });
  return html`
    <section class="card preview" aria-label="Preview">
      <header><h2>Preview</h2></header>
      ${note && html`<p class="hint">${note}</p>`}
      ${text && html`<pre class="log" tabindex="0">${text}</pre>`}
      ${image && html`<img src=${image} alt=${stat.path} onError=${reportInvalid} />`}
    </section>`;
}
