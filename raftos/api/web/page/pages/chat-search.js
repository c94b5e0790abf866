// Searches the messages of all readable rooms. A result opens its room at that message.

import { Empty, html, to, useState } from "../lib.js";
import { useAnswer } from "../live.js";
import { body, byline } from "./chat-message.js";

const FIELDS = [
  ["room", "Room", "text"],
  ["sender", "Sender", "text"],
  ["since", "From", "datetime-local"],
  ["until", "Before", "datetime-local"],
];

const timeOf = (local) => (local ? new Date(local).getTime() : null);

function Results({ search, onOpen }) {
  const [cursors, setCursors] = useState([]);
  const fields = {
    text: search.text,
    room: search.room.trim(),
    sender: search.sender.trim(),
    since_ms: timeOf(search.since),
    until_ms: timeOf(search.until),
    cursor: cursors.at(-1),
  };
  const { answer, problem } = useAnswer("chat/search", fields, "chat.");
  const result = (found) => html`
    <li key=${`${found.sequence} ${found.room}`}>
      <a class="number" href=${to("chat", found.room, found.sequence)} onClick=${onOpen}>${found.room} #${found.sequence}</a>
      ${byline(found)}${body(found)}
    </li>`;
  return html`
    ${problem && html`<p class="problem" role="alert">${problem}</p>`}
    ${answer?.items.length === 0 && html`<${Empty} title="No message matches" />`}
    <ol class="messages" aria-label="Results">${answer?.items.map(result)}</ol>
    <footer>
      ${cursors.length > 0 && html`<button class="quiet" onClick=${() => setCursors(cursors.slice(0, -1))}>Newer results</button>`}
      ${answer?.more && html`<button class="quiet" disabled=${answer.cursor === cursors.at(-1)} onClick=${() => setCursors([...cursors, answer.cursor])}>Older results</button>`}
    </footer>`;
}

/** `search` holds the submitted fields, or is null. */
export function Search({ search, onSearch, onClose }) {
  const submit = (event) => {
    event.preventDefault();
    onSearch(Object.fromEntries(new FormData(event.target)));
  };
  const field = ([name, label, type]) =>
    html`<label>${label}<input name=${name} type=${type} defaultValue=${search?.[name]} /></label>`;
  return html`
    <section class="card pane">
      <header><h2>Search messages</h2><button class="quiet" onClick=${onClose}>Close</button></header>
      <form class="chat-search" data-saved="true" onSubmit=${submit}>
        <div class="say first">
          <input name="text" required aria-label="Words" placeholder='Words, "a phrase", prefix* or -word' defaultValue=${search?.text} />
          <button class="button">Search</button>
        </div>
        ${FIELDS.map(field)}
      </form>
      ${search && html`<${Results} key=${JSON.stringify(search)} search=${search} onOpen=${onClose} />`}
    </section>`;
}
