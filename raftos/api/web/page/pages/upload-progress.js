// Shows the progress and the failures of a folder's uploads, and stops them when the user leaves.
// What was not stored stays listed, also after a reload or a failover, until it is dismissed or the next upload starts.

import { kept } from "../kept.js";
import { bytes, counted, html, number, useEffect, useRef, useState } from "../lib.js";
import { useLeaveQuestion } from "../unsaved.js";
import { INTERRUPTED } from "./upload-requests.js";
import { Upload, droppedSources } from "./upload.js";

const isRunning = (upload) => upload.phase !== "finished";

/** This bounds the cost of storing the list at each redraw. */
const MAX_KEPT = 200;

/** By folder, the `count` of files that are not known to be stored, and the first `failures`. */
const unstored = kept("uploads", {}, (all) => {
  const isWellFormed = ([, record]) =>
    Number.isInteger(record?.count) && Array.isArray(record.failures) && record.failures.every(Boolean);
  return Object.fromEntries(Object.entries(all ?? {}).filter(isWellFormed));
});

function setUnstored(folder, record) {
  const others = Object.entries(unstored.peek()).filter(([path]) => path !== folder);
  unstored.value = Object.fromEntries(record ? [...others, [folder, record]] : others);
}

/** Records the uploads as they would stand if the page closed now. */
function recordUnstored(folder, uploads) {
  const count = uploads.reduce((sum, each) => sum + each.failures.length + each.unfinished.size, 0);
  const failures = uploads.flatMap((upload) => upload.failures.slice(0, MAX_KEPT));
  for (const upload of uploads) {
    for (const path of upload.unfinished) {
      if (failures.length >= MAX_KEPT) break;
      failures.push({ path, message: INTERRUPTED });
    }
  }
  const record = count ? { count, failures } : undefined;
  if (JSON.stringify(record) !== JSON.stringify(unstored.peek()[folder])) setUnstored(folder, record);
}

/** `start(sources)` uploads into `folder`, and `progress` shows the running uploads and the latest one. */
export function useUploads(folder) {
  const uploads = useRef([]);
  const isOpen = useRef(true);
  const [, setChanges] = useState(0);
  const question = uploads.current.some(isRunning) ? "An upload is in progress. Leave and stop it?" : null;
  useLeaveQuestion(question, `stop the upload to ${folder}`);
  useEffect(
    () => () => {
      isOpen.current = false;
      uploads.current.forEach((upload) => upload.stop());
    },
    [],
  );
  const onChange = () => {
    if (!isOpen.current) return;
    recordUnstored(folder, uploads.current);
    setChanges((count) => count + 1);
  };
  const start = (sources) => {
    if (!sources.length) return;
    const upload = new Upload(onChange);
    uploads.current = [...uploads.current.filter(isRunning), upload];
    upload.run(folder, sources);
  };
  const earlier = Object.entries(unstored.value).filter(
    ([path]) => path !== folder || !uploads.current.length,
  );
  const progress = [
    ...earlier.map(([path, record]) => html`<${Unstored} folder=${path} ...${record} />`),
    ...uploads.current.map((upload) => html`<${Progress} upload=${upload} />`),
  ];
  return { start, progress, isUsed: uploads.current.length > 0 };
}

/** Calls `onDrop(sources)` for files that are dropped anywhere on the page. Returns whether some are over it. */
export function useDrop(onDrop) {
  const [isOver, setOver] = useState(false);
  const latest = useRef();
  latest.current = onDrop;
  useEffect(() => {
    const handlers = Object.entries({
      dragover: (event) => setOver(event.dataTransfer.types.includes("Files")),
      dragleave: () => setOver(false),
      drop: (event) => {
        setOver(false);
        const sources = droppedSources(event);
        if (sources.length) latest.current(sources);
      },
    });
    for (const [type, handler] of handlers) addEventListener(type, handler);
    return () => handlers.forEach(([type, handler]) => removeEventListener(type, handler));
  }, []);
  return isOver;
}

const Unstored = ({ folder, count, failures }) => html`
  <div class="upload" role="alert">
    <p class="problem">
      An upload to ${folder} is incomplete: ${counted(count, "file")} may be missing. Upload them again.
      <button class="quiet" onClick=${() => setUnstored(folder)}>Dismiss</button>
    </p>
    <${Failures} failures=${failures} />
    ${count > failures.length && html`<p class="hint">Only the first ${failures.length} are listed.</p>`}
  </div>`;

function summaryOf({
  phase,
  foundCount,
  checkedCount,
  storedCount,
  skippedCount,
  sentBytes,
  totalBytes,
  failures,
}) {
  if (phase === "checking") return `Checking: ${number(checkedCount)} of ${counted(foundCount, "file")} …`;
  if (phase === "sending") {
    const files = `${number(storedCount)} of ${counted(foundCount - skippedCount, "file")}`;
    return `Uploading: ${files}, ${bytes(sentBytes)} of ${bytes(totalBytes)} …`;
  }
  const verb = storedCount === 1 ? "is" : "are";
  const sentences = [`${counted(storedCount, "file")} ${verb} stored on a majority of the replicas.`];
  if (skippedCount) sentences.push(`${number(skippedCount)} skipped.`);
  if (failures.length) sentences.push(`${number(failures.length)} failed:`);
  return sentences.join(" ");
}

const Failures = ({ failures }) => html`
  <ul class="scroll" tabindex="0" aria-label="Failed uploads">
    ${failures.map(({ path, message }) => html`<li><b>${path}</b>: ${message}</li>`)}
  </ul>`;

function Progress({ upload }) {
  const { failures, sentBytes, totalBytes } = upload;
  return html`
    <div class="upload" role="status">
      <p class=${failures.length ? "problem" : "fine"}>${summaryOf(upload)}</p>
      ${isRunning(upload) && html`<progress aria-label="Upload" max=${totalBytes || 1} value=${sentBytes} />`}
      ${failures.length > 0 && html`<${Failures} failures=${failures} />`}
    </div>`;
}
