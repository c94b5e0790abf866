// What the caller may access, as the member says it.
//
// A member ends the event stream when the caller's read grants change. So the grants are read whenever the stream
// ends or opens, which includes the moment at which a hidden tab is shown again. Polling finds the other changes.

import { batch, effect, signal } from "./lib.js";
import { ask, grantChanges, may, me, on, reloadFeed, streaming, useAnswer } from "./live.js";
import { hasUnsavedWork } from "./unsaved.js";

/** Counts the losses of access. What was loaded before one must be discarded. */
export const losses = signal(0);
/** Like `losses`, but it spares a page with unsaved work. Such a page hides what `usePermissions` denies. */
export const pageResets = signal(0);

let known = null;
let sentRequests = 0;
let knownRequest = 0; // Responses can arrive out of order.

function isLoss(before, after) {
  const readable = new Set([...after.read, ...after.write]);
  if (after.restricted && !before.restricted) return true;
  return [...before.read, ...before.write].some((grant) => !readable.has(grant));
}

function discardLoaded() {
  losses.value += 1;
  if (!hasUnsavedWork()) pageResets.value += 1;
  reloadFeed();
}

async function readGrants() {
  if (me.peek() === null) return;
  sentRequests += 1;
  const request = sentRequests;
  const grants = await ask("/v1/login/grants").catch(() => null); // The next poll tries again.
  if (grants === null || request < knownRequest) return;
  knownRequest = request;
  const before = known ?? grants;
  known = grants;
  if (JSON.stringify(before) === JSON.stringify(grants)) return;
  batch(() => {
    grantChanges.value += 1;
    if (isLoss(before, grants)) discardLoaded();
  });
}

effect(() => {
  streaming.value;
  queueMicrotask(readGrants); // Outside the effect, which must not depend on the signals that a request reads.
});
on("poll", readGrants);

/**
 * Whether the caller may read and write `name` of a `kind` ("files", "kv", "chat" or "secret"), and the caller's
 * `places` of that kind. The fields are undefined until the member has responded.
 */
export function usePermissions(kind, name = "") {
  const fields = { kind, name, consistency: null };
  const { answer, isMissing } = useAnswer("login/permissions", fields, null, me.value?.role);
  return isMissing ? permissionsOfRole(kind) : (answer ?? {});
}

/** During a rolling upgrade, a proxy can choose an older member, which only checks each request. */
function permissionsOfRole(kind) {
  const everything = { name: kind === "files" ? "/" : "", is_prefix: true, may_write: may("user") };
  return { may_read: true, may_write: may("user"), places: [everything] };
}

/** The places in which the caller may create something. */
export const writable = (places = []) => places.filter((place) => place.may_write);

/** A hint that names the caller's writable places; null if that is every name, or none. */
export function namesHint(places) {
  const names = writable(places).map((place) => (place.is_prefix ? `${place.name}…` : place.name));
  return names.length === 0 || names.includes("…") ? null : `Your names: ${names.join(", ")}`;
}
