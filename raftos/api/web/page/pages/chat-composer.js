// The form for a post, a reply or an edit, and a room's pending posts. Drafts survive a reload and a failover.

import { useAction } from "../form.js";
import { kept } from "../kept.js";
import { effect, html, number } from "../lib.js";
import { me, on, query, streaming } from "../live.js";
import { commandAs, discard, enqueue, outbox, retry } from "./chat-outbox.js";

const MAX_TEXT_BYTES = 65_536;

/** A room has at most one draft of a post, and one of an edit. The latter has a `sequence`, and comes first. */
const drafts = kept("drafts", [], (all) =>
  Array.isArray(all) ? all.filter((draft) => typeof draft?.text === "string") : [],
);

const isSameDraft = (one, other) => one.room === other.room && !one.sequence === !other.sequence;
const postDraft = (room) => drafts.value.find((each) => isSameDraft(each, { room })) ?? { room, text: "" };
const editDraft = (room) => drafts.value.find((each) => each.room === room && each.sequence);

function remove(draft) {
  drafts.value = drafts.value.filter((each) => !isSameDraft(each, draft));
}

function store(draft) {
  remove(draft);
  if (draft.text || draft.reply_to || draft.sequence) drafts.value = [...drafts.value, draft];
}

/** Deletes the edit of a message, which holds a copy of its text. */
export function dropEdit({ room, sequence }) {
  drafts.value = drafts.value.filter((each) => each.room !== room || each.sequence !== sequence);
}

async function messageOf({ room, sequence }, consistency) {
  const page = await query("chat/history", { room, since: sequence - 1, limit: 1, consistency });
  return page.items.find((message) => message.sequence === sequence);
}

async function dropRedactedEdits() {
  for (const draft of drafts.peek().filter((each) => each.sequence)) {
    const message = await messageOf(draft, "stale").catch(() => null);
    if (message?.redacted) dropEdit(draft);
  }
}

on("chat.redacted", (event) => (event.missed ? dropRedactedEdits() : dropEdit(event)));
// A page that was closed, hidden or at another member may have missed the event.
effect(() => {
  if (streaming.value && me.value) queueMicrotask(dropRedactedEdits);
});

/** Closes an open edit, and moves to the field. Returns false if the user prefers to keep that edit. */
function switchDraft(room) {
  const edit = editDraft(room);
  if (edit && edit.text !== edit.original && !confirm(`Discard your edit of #${edit.sequence}?`))
    return false;
  if (edit) remove(edit);
  document.getElementById("say").focus();
  return true;
}

export function startReply(room, { sequence }) {
  if (switchDraft(room)) store({ ...postDraft(room), reply_to: sequence });
}

export function startEdit(room, { sequence, text }) {
  if (switchDraft(room)) store({ room, sequence, text, original: text });
}

async function saveEdit(draft) {
  const { room, sequence, text } = draft;
  const sender = me.value.name;
  const current = await messageOf(draft, "linearizable");
  if (current?.redacted) {
    dropEdit(draft);
    return;
  }
  if (current && ![draft.original, text].includes(current.text)) {
    if (editDraft(room)?.sequence === sequence) store({ ...editDraft(room), original: current.text });
    throw new Error(`#${sequence} was changed meanwhile. Save again to replace it.`);
  }
  const edit = { room, sequence, text, sender };
  await commandAs(sender, "chat/edit", { ...edit, expect: current?.text });
  if (editDraft(room) === draft) remove(draft);
}

function Pending({ post, isHeldBack }) {
  const progress = isHeldBack ? "Waiting for the post above" : `Sending … ${post.delay ?? ""}`;
  return html`
    <li>
      ${post.problem ? html`<span class="problem" role="alert">${post.problem}</span>` : html`<small>${progress}</small>`}
      ${post.problem && html`<button class="quiet" onClick=${() => retry(post)}>Retry</button>`}
      ${(post.problem || post.delay || isHeldBack) && html`<button class="quiet" onClick=${() => discard(post)}>Discard</button>`}
      <p>${post.text}</p>
    </li>`;
}

export function PendingPosts({ room }) {
  const posts = outbox.value.filter((post) => post.room === room);
  const failedAt = posts.findIndex((post) => post.problem);
  if (!posts.length) return null;
  return html`
    <ol class="outbox" tabindex="0" aria-label="Pending posts">
      ${posts.map((post, at) => html`<${Pending} key=${post.key} post=${post} isHeldBack=${failedAt >= 0 && at > failedAt} />`)}
    </ol>`;
}

const sizeOf = (text) => new TextEncoder().encode(text).length;

export function Composer({ room, isArchived, onPost }) {
  const action = useAction();
  const currentDraft = () => editDraft(room) ?? postDraft(room);
  const draft = currentDraft();
  const excess = sizeOf(draft.text) - MAX_TEXT_BYTES;
  const submit = (event) => {
    event.preventDefault();
    const written = currentDraft();
    if (isArchived || action.busy || !written.text.trim() || sizeOf(written.text) > MAX_TEXT_BYTES) return;
    if (written.sequence) {
      action.run(() => saveEdit(written));
      return;
    }
    enqueue(written);
    remove(written);
    event.currentTarget.elements.say.value = ""; // The next key can arrive before the next render.
    onPost();
  };
  const cancel = () => (draft.sequence ? remove(draft) : store({ ...currentDraft(), reply_to: null }));
  const onKey = (event) => {
    const isEnter = event.key === "Enter" && !event.shiftKey && !event.isComposing;
    if (isEnter) submit(event);
  };
  const purpose = draft.sequence
    ? `Editing #${draft.sequence}`
    : draft.reply_to && `Replying to #${draft.reply_to}`;
  return html`
    <${PendingPosts} room=${room} />
    ${draft.sequence && action.message}
    ${excess > 0 && html`<p class="problem" role="alert">A message has at most ${number(MAX_TEXT_BYTES)} bytes. Remove ${number(excess)}.</p>`}
    ${purpose && html`<p class="hint">${purpose} <button class="quiet" onClick=${cancel}>Cancel</button></p>`}
    <form class="say" data-saved="true" onSubmit=${submit} onKeyDown=${onKey}>
      <textarea id="say" rows="1" placeholder=${`Post to ${room}`} aria-label="Message" readonly=${isArchived}
        value=${draft.text} onInput=${({ target }) => store({ ...currentDraft(), text: target.value })} />
      <button class="button" disabled=${isArchived || action.busy}>${draft.sequence ? "Save" : "Send"}</button>
    </form>`;
}
