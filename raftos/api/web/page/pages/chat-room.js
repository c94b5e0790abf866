// An open chat room: its messages, what the user can do with them, and the form for a post.

import { usePermissions } from "../access.js";
import { useAction } from "../form.js";
import { Back, html, to, useState } from "../lib.js";
import { command, may, me, useAnswer } from "../live.js";
import { Composer, PendingPosts, dropEdit, startEdit, startReply } from "./chat-composer.js";
import { Log } from "./chat-log.js";
import { useMarker } from "./chat-marker.js";
import { commandAs } from "./chat-outbox.js";

const storedMarker = (markers, reader) => markers.items.find((each) => each.reader === reader)?.sequence ?? 0;

/** One visit to a part of the room, at the sequence `start` or at the end. It also holds the scroll state. */
const placeAt = (start) => ({ start, key: Math.random(), isOpen: false, isFollowing: false });

const noActions = () => null;

/** Returns a function that renders a message's buttons. */
function messageActions(room, reader, run) {
  const redact = ({ sequence, sender }) => {
    if (!confirm(`Permanently erase the text of #${sequence}, by ${sender}?`)) return;
    run(async () => {
      await commandAs(reader, "chat/redact", { room, sequence, sender });
      dropEdit({ room, sequence });
    });
  };
  return (message, isArchived) => {
    if (message.redacted) return null;
    const isOwn = message.sender === reader;
    const button = (name, onClick) =>
      html`<button class="quiet" aria-label=${`${name} #${message.sequence}`} onClick=${onClick}>${name}</button>`;
    return [
      !isArchived && button("Reply", () => startReply(room, message)),
      !isArchived && isOwn && button("Edit", () => startEdit(room, message)),
      (isOwn || may("operator")) && button("Redact", () => redact(message)),
    ];
  };
}

/** Offers the messages that an edit has given a mention after they were read. Opening one marks it. */
function EditedMentions({ room, reader, run, onJump }) {
  const { answer } = useAnswer("chat/unread", { reader }, ["chat.edited", "chat.redacted", "chat.marked"]);
  const edited = answer?.items.find((each) => each.room === room)?.edited ?? [];
  const open = (sequence) => {
    onJump(sequence);
    run(async () => void (await commandAs(reader, "chat/mark", { room, reader, sequence })));
  };
  const button = (sequence) =>
    html`<button class="quiet" onClick=${() => open(sequence)}>An edit of #${sequence} mentions you</button>`;
  return edited.length > 0 && html`<p class="banner">${edited.map(button)}</p>`;
}

const ReadOnly = ({ room }) => html`
  <${PendingPosts} room=${room} />
  <p class="hint">You may only read this room.</p>`;

/** Leads to the unread mentions, one after the other. */
function NextMention({ room, reader, stored, read, onJump }) {
  const [visited, setVisited] = useState(0);
  const fields = { room, name: reader, since: Math.max(stored, visited), limit: 1 };
  const { answer } = useAnswer("chat/mentions", fields, ["chat.posted", "chat.edited", "chat.redacted"]);
  const sequence = answer?.items[0]?.sequence;
  const open = () => {
    setVisited(sequence);
    onJump(sequence);
  };
  return (
    sequence > Math.max(read, visited) &&
    html`<p class="unread-bar"><button class="quiet" onClick=${open}>Go to the mention in #${sequence}</button></p>`
  );
}

function Conversation({ room, reader, chosen, markers, isArchived, mayWrite, action, onReplaced }) {
  const stored = storedMarker(markers, reader);
  const marker = useMarker(room, reader, stored);
  const [firstUnread] = useState(may("user") && stored < markers.last ? stored + 1 : null);
  const [place, setPlace] = useState(() => placeAt(chosen ?? firstUnread));
  const jump = (sequence) => setPlace(placeAt(sequence));
  const followEnd = () => {
    if (place.hasEnd) place.isFollowing = true;
    else if (!place.isFollowing) jump(null);
  };
  const [actionsOf] = useState(() => messageActions(room, reader, action.run));
  return html`
    <${Log} key=${place.key} room=${room} reader=${reader} start=${place.start} place=${place}
      marker=${may("user") ? marker : null} firstUnread=${firstUnread} chosen=${chosen} actionsOf=${mayWrite ? actionsOf : noActions}
      isArchived=${isArchived} onJump=${jump} onReplaced=${onReplaced} />
    ${may("user") && html`<${EditedMentions} room=${room} reader=${reader} run=${action.run} onJump=${jump} />`}
    ${may("user") && html`<${NextMention} room=${room} reader=${reader} stored=${stored} read=${marker.read} onJump=${jump} />`}
    ${marker.problem && html`<p class="hint">${marker.problem}</p>`}
    ${action.message}
    ${isArchived && html`<p class="banner">This room is archived and read-only.</p>`}
    ${mayWrite ? html`<${Composer} room=${room} isArchived=${isArchived} onPost=${followEnd} />` : html`<${ReadOnly} room=${room} />`}`;
}

/** Opens at the sequence `chosen`, or else at the first unread message. */
export function Room({ room, chosen, isArchived, onReplaced }) {
  const topics = ["chat.marked", "chat.created", "chat.deleted"];
  const { answer: markers, problem } = useAnswer("chat/markers", { room }, topics);
  const { may_write: mayWrite } = usePermissions("chat", room);
  const action = useAction();
  const reopen = () => action.run(async () => void (await command("chat/reopen", { room })));
  const remove = async () => {
    if (!confirm(`Delete ${room} with all its messages?`)) return;
    await command("chat/delete", { room });
    location.hash = to("chat");
  };
  // Without the room, its pending posts and its draft must still be in reach.
  const unavailable = html`
    <p class="problem grow" role="alert">${problem}</p>
    ${mayWrite ? html`<${Composer} room=${room} onPost=${() => {}} />` : html`<${PendingPosts} room=${room} />`}`;
  return html`
    <section class="card pane room">
      <header>
        <${Back} page="chat" /><h2>${room}</h2>
        ${isArchived && may("operator") && html`<button class="quiet" onClick=${reopen}>Reopen</button>`}
        ${may("operator") && html`<button class="quiet danger" onClick=${() => action.run(remove)}>Delete</button>`}
      </header>
      ${
        markers && me.value && mayWrite !== undefined
          ? html`
        <${Conversation} key=${me.value.name} room=${room} reader=${me.value.name} chosen=${chosen} markers=${markers}
          isArchived=${isArchived} mayWrite=${mayWrite} action=${action} onReplaced=${onReplaced} />`
          : problem && unavailable
      }
    </section>`;
}
