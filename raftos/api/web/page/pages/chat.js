// The chat page: the rooms with their unread counts, beside an open room or the search.

import { namesHint, usePermissions, writable } from "../access.js";
import { useAction } from "../form.js";
import {
  Command,
  Empty,
  Icon,
  Split,
  counted,
  html,
  number,
  shell,
  to,
  useEffect,
  useState,
} from "../lib.js";
import { command, may, me, useAnswer } from "../live.js";
import { outbox } from "./chat-outbox.js";
import { Room } from "./chat-room.js";
import { Search } from "./chat-search.js";

const ROOMS_PER_PAGE = 500;

/** `rooms` is null unless the list is complete. */
function NewRoom({ places, rooms }) {
  const action = useAction();
  const create = (room, form) =>
    action.run(async () => {
      await command("chat/create", { room });
      form?.reset();
      location.hash = to("chat", room);
    });
  const submit = (event) => {
    event.preventDefault();
    create(event.target.elements.room.value, event.target);
  };
  const isUnused = (place) => !place.is_prefix && rooms?.every(({ room }) => room !== place.name);
  const offer = ({ name }) =>
    html`<button class="quiet" disabled=${action.busy} onClick=${() => create(name)}>Start the room ${name}</button>`;
  const hint = namesHint(places);
  return html`
    <form class="say first" onSubmit=${submit}>
      <input name="room" required placeholder="New room" aria-label="The name of a new room" />
      <button class="button" aria-label="Create room"><${Icon} name="plus" /></button>
    </form>
    ${hint && html`<p class="hint">${hint}</p>`}
    ${writable(places).filter(isUnused).map(offer)}
    ${action.message}`;
}

function RoomLinks({ rooms, chosen, onOpen }) {
  // During a rolling upgrade, this query is not enabled yet, and the list has no counts.
  const { answer } = useAnswer("chat/unread", { reader: me.value.name }, "chat.");
  const counts = new Map(may("user") ? answer?.items.map((each) => [each.room, each]) : []);
  const unlisted = new Set(outbox.value.map((post) => post.room));
  for (const { room } of rooms) unlisted.delete(room);
  const link = ({ room, archived }) => {
    const { unread, mentions } = counts.get(room) ?? {};
    const unsent = outbox.value.filter((post) => post.room === room).length;
    return html`
      <li key=${room}><a href=${to("chat", room)} aria-current=${chosen === room} onClick=${onOpen}>
        <span>${room}</span>
        ${archived && html`<small>archived</small>`}
        ${unsent > 0 && html`<small>${unsent} unsent</small>`}
        ${mentions > 0 && html`<mark title=${counted(mentions, "mention")}>@${number(mentions)}</mark>`}
        ${unread > 0 && html`<b class="unread">${number(unread)} unread</b>`}
      </a></li>`;
  };
  return html`<ul class="rows">${[...[...unlisted].map((room) => ({ room })), ...rooms].map(link)}</ul>`;
}

export function Chat({ rest: [chosen, sequence] }) {
  const [cursors, setCursors] = useState([]);
  const [isSearching, setSearching] = useState(false);
  const [search, setSearch] = useState(null);
  const [generation, setGeneration] = useState(0);
  const { answer, problem } = useAnswer(
    "chat/rooms",
    { limit: ROOMS_PER_PAGE, cursor: cursors.at(-1) },
    "chat.",
  );
  const { places } = usePermissions("chat");
  const allRooms = answer && !answer.cursor && !cursors.length ? answer.items : null;
  const example = writable(places).map((place) => (place.is_prefix ? `${place.name}general` : place.name))[0];
  const closeSearch = () => setSearching(false);
  useEffect(closeSearch, [chosen, sequence]);
  const list = html`
    <section class="card list">
      <header><h1>Chat</h1><button class="quiet" onClick=${() => setSearching(true)}>Search messages</button></header>
      ${writable(places).length > 0 && html`<${NewRoom} places=${places} rooms=${allRooms} />`}
      ${problem && html`<p class="problem">${problem}</p>`}
      ${me.value && html`<${RoomLinks} rooms=${answer?.items ?? []} chosen=${chosen} onOpen=${closeSearch} />`}
      ${answer?.items.length === 0 && html`<${Empty} title="No rooms yet">${example && html`<${Command}>${shell("raftos chat create", example)}<//>`}<//>`}
      ${cursors.length > 0 && html`<button class="quiet" onClick=${() => setCursors(cursors.slice(0, -1))}>Previous rooms</button>`}
      ${answer?.cursor && html`<button class="quiet" disabled=${answer.cursor === cursors.at(-1)} onClick=${() => setCursors([...cursors, answer.cursor])}>More rooms</button>`}
    </section>`;
  let pane = html`<section class="card pane"><${Empty} title="Choose a room" /></section>`;
  if (isSearching) {
    pane = html`<${Search} search=${search} onSearch=${setSearch} onClose=${closeSearch} />`;
  } else if (chosen) {
    pane = html`
      <${Room} key=${`${generation}/${sequence}/${chosen}`} room=${chosen} chosen=${/^[1-9]\d*$/.test(sequence) ? Number(sequence) : null}
        isArchived=${answer?.items.find((each) => each.room === chosen)?.archived}
        onReplaced=${() => setGeneration((count) => count + 1)} />`;
  }
  return html`<${Split} chosen=${chosen || isSearching} list=${list} pane=${pane} />`;
}
