// Lists the deleted files at or under a path, and restores them.

import { usePermissions, writable } from "../access.js";
import { Empty, Loading, Said, bytes, date, html, useState } from "../lib.js";
import { command } from "../live.js";
import { Pager } from "../table.js";
import { isWithin } from "./file-paths.js";
import { usePagedSearch } from "./paged-search.js";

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
  const [text, setText] = useState("");
  const [said, setSaid] = useState(null);
  const { page, problem } = usePagedSearch({
    list: "files/deleted",
    field: "path",
    limit: PAGE,
    path,
    position,
    text,
  });
  const { may_write, places } = usePermissions("files", path);
  const mayRestore = (file) => may_write || writable(places).some((place) => isWithin(file.path, place.name));
  const filter = (event) => {
    setText(event.target.value);
    setPosition(null);
  };
  const row = (file) => html`
    <li key=${file.subject} class="deleted">
      <span>${file.path}</span>
      <small>${bytes(file.size_bytes)}, deleted ${date(file.deleted_ms)}, retained until ${date(file.expires_ms)}</small>
      ${mayRestore(file) && html`<button class="quiet" onClick=${() => restore(file).then(setSaid)}>Restore</button>`}
    </li>
  `;
  const none = position ? "No further deleted files" : "No deleted files are retained";
  return html`
    <input class="filter" type="search" placeholder="Part of the path" aria-label="Part of the path" onInput=${filter} />
    <div class="sticky"><${Said} said=${said} /></div>
    ${problem ? html`<p class="problem">${problem}</p>` : !page && html`<${Loading} />`}
    ${page?.items.length === 0 && html`<${Empty} title=${text ? `No deleted file matches “${text}”` : none} />`}
    <ul class="rows">${page?.items.map(row)}</ul>
    <${Pager} position=${position} next=${page?.next} set=${setPosition} />
  `;
}
