// Delivers chat posts once, in each room's order, and only under the login that wrote them.
//
// A post is kept with its request id until it is acknowledged. A post with a `problem` waits for the user, and
// holds back the later posts of its room.

import { kept } from "../kept.js";
import { effect } from "../lib.js";
import { ask, credential, me, newRequestId } from "../live.js";

const RETRY_MS = 1000;
/** The cluster stores these rejections, and would repeat them for the same id. */
const STORED_REJECTIONS = [404, 409, 507];
const EXPIRED = "This may have been posted over ten minutes ago. Check the room before you retry.";
const UNCONFIRMED = "This was not confirmed when the page moved here. Retry it only if you wrote it.";
const OTHER_CLUSTER =
  "You wrote this in another cluster at the same address. Retry it only if it belongs here.";

const heldBack = (post) => ({ ...post, wasSent: true, problem: UNCONFIRMED });

export const outbox = kept("posts", [], (posts) => (Array.isArray(posts) ? posts.map(heldBack) : []));

function update(key, changes) {
  outbox.value = outbox.value.map((post) => (post.key === key ? { ...post, ...changes } : post));
}

/** Queues a post of `room`, `text` and an optional `reply_to`. */
export function enqueue(fields) {
  const id = newRequestId();
  const { name: sender, cluster_id: cluster } = me.value;
  outbox.value = [...outbox.value, { ...fields, sender, cluster, key: id, id }];
}

export function discard({ key }) {
  outbox.value = outbox.value.filter((post) => post.key !== key);
}

export function retry({ key, id }) {
  update(key, { id: id ?? newRequestId(), cluster: me.value.cluster_id, problem: null, delay: null });
}

let verified = {};

/** Sends a command only under a login of `name`, although another tab can replace the login at any time. */
export async function commandAs(name, path, body) {
  const options = { headers: credential(), isLogin: true };
  const { Authorization: authorization } = options.headers;
  if (verified.authorization !== authorization) {
    verified = { authorization, name: (await ask("/v1/whoami", options)).name };
  }
  if (verified.name !== name) throw new Error("another user has signed in");
  return ask(`/v1/${path}`, { ...options, body, wait_ms: 15_000 });
}

/** Whether the same request would fail again. */
export function isFinal({ status, code, retryable }) {
  if ([401, 408, 429].includes(status) || code === "outcome_unknown") return false;
  return retryable === undefined ? status < 500 : !retryable;
}

/** How a post changes after a failed attempt. */
function afterFailure(post, error) {
  if (error.code === "expired") {
    return post.wasSent
      ? { id: null, wasSent: false, problem: EXPIRED }
      : { id: newRequestId(), wasSent: false };
  }
  if (!isFinal(error)) return { delay: error.status ? error.message : "the member did not respond" };
  if (STORED_REJECTIONS.includes(error.status)) return { id: null, wasSent: false, problem: error.message };
  return { problem: error.message };
}

async function attempt(post) {
  const { room, sender, text, reply_to, id } = post;
  if (post.cluster !== me.value.cluster_id) {
    update(post.key, { id: null, wasSent: false, problem: OTHER_CLUSTER });
    return;
  }
  update(post.key, { wasSent: true });
  try {
    await commandAs(sender, "chat/post", { room, sender, text, reply_to, request_id: id });
    discard(post);
  } catch (error) {
    const changes = afterFailure(post, error);
    update(post.key, changes);
    if (!changes.problem) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

function nextPost() {
  const blockedRooms = new Set();
  for (const post of outbox.value) {
    if (post.problem) blockedRooms.add(post.room);
    if (!blockedRooms.has(post.room) && post.sender === me.value?.name) return post;
  }
  return null;
}

let isDelivering = false;

async function deliver() {
  if (isDelivering) return;
  isDelivering = true;
  try {
    for (let post = nextPost(); post; post = nextPost()) await attempt(post);
  } finally {
    isDelivering = false;
  }
}

effect(() => {
  if (nextPost()) queueMicrotask(deliver);
});
