// Lists the deleted files at or under a path, and restores them.

import { Empty, Loading, Said, bytes, date, html, useEffect, useState } from "../lib.js";
import { command, may, useAnswer } from "../live.js";
import { Pager } from "../table.js";

const PAGE = 200;
const REASONS = {
  not_retained: "it has expired or was purged",
  changed: "another file has its path now",
  blocked: "another file or folder is in its way",
  over_quota: "it exceeds a folder's quota",
};

export function DeletedFiles({ path }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <section class="card">
      <header>
        <h2>Deleted files</h2>
        <button class="quiet" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
          ${isOpen ? "Hide" : "Show"}
        </button>
      </header>
      ${isOpen && html`<${Listing} path=${path} />`}
    </section>
  `;
}

async function restore({ path, deletion, subject, version }) {
  try {
    const { outcomes } = await command("files/restore_many", {
      items: [{ path, to: path, deletion, subject, version }],
    });
    const [outcome] = outcomes;
    return outcome === "ok"
      ? { ok: `Restored ${path}.` }
      : { bad: `Cannot restore ${path}: ${REASONS[outcome]}.` };
  } catch (error) {
    return { bad: error.message };
  }
}

function Listing({ path }) {
  const [position, setPosition] = useState(null);
  const [said, setSaid] = useState(null);
  const { answer, problem } = useAnswer(
    "files/deleted",
    { path, after: position ?? "", limit: PAGE },
    "files.",
  );
  const isEmpty = answer?.items.length === 0;
  // A page is empty if all of its paths have a file again.
  useEffect(() => {
    if (isEmpty && answer.next) setPosition(answer.next);
  }, [answer]);
  if (problem) return html`<p class="problem">${problem}</p>`;
  if (!answer || (isEmpty && answer.next)) return html`<${Loading} />`;
  const row = (file) => html`
    <li key=${file.subject} class="deleted">
      <span>${file.path}</span>
      <small>${bytes(file.size_bytes)}, deleted ${date(file.deleted_ms)}, retained until ${date(file.expires_ms)}</small>
      ${may("user") && html`<button class="quiet" onClick=${() => restore(file).then(setSaid)}>Restore</button>`}
    </li>
  `;
  return html`
    <${Said} said=${said} />
    ${isEmpty && html`<${Empty} title=${position ? "No further deleted files" : "No deleted files are retained"} />`}
    <ul class="rows">
      ${answer.items.map(row)}
    </ul>
    <${Pager} position=${position} next=${answer.next} set=${setPosition} />
  `;
}
