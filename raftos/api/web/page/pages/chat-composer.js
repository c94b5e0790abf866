// Sends chat posts in order. Each stays on the page until it is acknowledged, and is retried under one id.

import { html } from "../lib.js";
import { command, me, newRequestId, outbox } from "../live.js";

const RETRY_MS = 30_000;
let sending = Promise.resolve();

const discard = (post) => (outbox.value = outbox.value.filter((each) => each !== post));

async function deliver(post) {
  const { room, sender, text } = post;
  const deadline = Date.now() + RETRY_MS;
  post.id ??= newRequestId();
  while (!post.problem) {
    try {
      await command("chat/post", { room, sender, text, request_id: post.id });
      return discard(post);
    } catch (error) {
      // The cluster stores these rejections, and would repeat them for the same id.
      if ([404, 409, 507].includes(error.status)) post.id = null;
      if (error.retryable === false || Date.now() > deadline) post.problem = error.message;
      else await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }
  outbox.value = [...outbox.value];
}

function enqueue(post) {
  post.problem = null;
  outbox.value = [...discard(post), post];
  sending = sending.then(() => deliver(post));
}

const Failure = ({ post }) => html`
  <span class="problem" role="alert">${post.problem}</span>
  <button class="quiet" onClick=${() => enqueue(post)}>Retry</button>
  <button class="quiet" onClick=${() => discard(post)}>Discard</button>`;

const pending = (post) => html`
  <li><p>${post.text}</p>${post.problem ? html`<${Failure} post=${post} />` : html`<small>Sending …</small>`}</li>`;

export function Composer({ room, isArchived, onPost }) {
  const submit = (event) => {
    event.preventDefault();
    const field = event.currentTarget.elements.say;
    if (isArchived || !field.value.trim()) return;
    enqueue({ room, sender: me.value.name, text: field.value });
    field.value = "";
    onPost();
  };
  const onKey = (event) => {
    if (event.key === "Enter" && !event.shiftKey && !event.isComposing) submit(event);
  };
  return html`
    <ol class="outbox">${outbox.value.filter((post) => post.room === room).map(pending)}</ol>
    <form class="say" onSubmit=${submit} onKeyDown=${onKey}>
      <textarea id="say" rows="1" placeholder=${`Post to ${room}`} aria-label="Message" readonly=${isArchived} />
      <button class="button" disabled=${isArchived}>Send</button>
    </form>`;
}
