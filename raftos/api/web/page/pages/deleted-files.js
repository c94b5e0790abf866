// Lists the deleted files at or under a path, and restores them.

import { Empty, Loading, Said, bytes, date, html, useEffect, useState } from "../lib.js";
import { command, may, on, query } from "../live.js";
import { Pager } from "../table.js";

const PAGE = 200;
const GATHER_MS = 300;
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

/** Reads on until a page has matches. Even without a filter, one is empty if all of its paths have a file again. */
async function findPage({ path, position, text }, isCurrent) {
  const matches = (file) => file.path.toLowerCase().includes(text.toLowerCase());
  const page = { items: [], next: position };
  do {
    const found = await query("files/deleted", { path, after: page.next, limit: PAGE });
    page.items.push(...found.items.filter(matches));
    page.next = found.next;
  } while (page.next && page.items.length < PAGE && isCurrent());
  return page;
}

function usePage(wanted) {
  const [found, setFound] = useState({});
  useEffect(() => {
    let isCurrent = true;
    let isOutdated = true;
    let isLoading = false;
    const renew = async () => {
      if (!isOutdated || isLoading) return;
      isOutdated = false;
      isLoading = true;
      const result = await findPage(wanted, () => isCurrent).then(
        (page) => ({ page }),
        (error) => ({ problem: error.message }),
      );
      isLoading = false;
      if (isCurrent) setFound(result);
    };
    renew();
    const timer = setInterval(renew, GATHER_MS);
    const stop = on("files.", () => (isOutdated = true));
    return () => {
      isCurrent = false;
      clearInterval(timer);
      stop();
    };
  }, [JSON.stringify(wanted)]);
  return found;
}

function Listing({ path }) {
  const [position, setPosition] = useState(null);
  const [text, setText] = useState("");
  const [said, setSaid] = useState(null);
  const { page, problem } = usePage({ path, position, text });
  const filter = (event) => {
    setText(event.target.value);
    setPosition(null);
  };
  const row = (file) => html`
    <li key=${file.subject} class="deleted">
      <span>${file.path}</span>
      <small>${bytes(file.size_bytes)}, deleted ${date(file.deleted_ms)}, retained until ${date(file.expires_ms)}</small>
      ${may("user") && html`<button class="quiet" onClick=${() => restore(file).then(setSaid)}>Restore</button>`}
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
