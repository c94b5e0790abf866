// Shows the progress and the failures of a folder's uploads, and stops them when the user leaves.

import { bytes, counted, html, number, useEffect, useRef, useState } from "../lib.js";
import { useLeaveQuestion } from "../unsaved.js";
import { Upload } from "./upload.js";

const isRunning = (upload) => upload.phase !== "finished";

/** `start(sources)` uploads into `folder`, and `progress` shows the running uploads and the latest one. */
export function useUploads(folder) {
  const uploads = useRef([]);
  const [, setChanges] = useState(0);
  useLeaveQuestion(uploads.current.some(isRunning) ? "An upload is in progress. Leave and stop it?" : null);
  useEffect(() => () => uploads.current.forEach((upload) => upload.stop()), []);
  const start = (sources) => {
    if (!sources.length) return;
    const upload = new Upload(() => setChanges((count) => count + 1));
    uploads.current = [...uploads.current.filter(isRunning), upload];
    upload.run(folder, sources);
  };
  return { start, progress: uploads.current.map((upload) => html`<${Progress} upload=${upload} />`) };
}

function summaryOf({ phase, foundCount, storedCount, skippedCount, sentBytes, totalBytes, failures }) {
  if (phase === "checking") return `Checking ${counted(foundCount, "file")} …`;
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
