// Values that survive a reload and a failover, such as drafts and failed uploads.
//
// They are stored for each tab, belong to one login name, and are deleted at sign-out. Another member is another
// origin with its own storage, so a failover posts them to it, and it returns them in its page. They are never in a
// URL, which the browser's history would record.

import { effect, signal } from "./lib.js";

const STORAGE = "raftos-kept";
/** A member accepts a request of 4 MiB, and browsers store about 5 MB for a tab. */
const MAX_EXPORT_LENGTH = 3_000_000;
/** Older members do not accept the values. */
const POSTED_SINCE_LEVEL = 14;

const declared = new Map();
let owner = null;

function parse(text) {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}

const snapshot = () => ({
  owner,
  values: Object.fromEntries([...declared].map(([name, { state }]) => [name, state.peek()])),
});

function save() {
  if (owner === null) return;
  try {
    sessionStorage.setItem(STORAGE, JSON.stringify(snapshot()));
  } catch {
    sessionStorage.removeItem(STORAGE); // It is full, and an older state must not come back.
  }
}

/**
 * A signal with a JSON value that is kept. Declare it at the top level of a module.
 *
 * Any site can open the dashboard with such values. Unless their login code was accepted, they pass through
 * `untrusted`, which must remove whatever would act without the user.
 */
export function kept(name, initial, untrusted = (value) => value) {
  const state = signal(initial);
  declared.set(name, { state, initial, untrusted });
  effect(() => {
    state.value;
    save();
  });
  return state;
}

function load(values, isTrusted) {
  for (const [name, { state, initial, untrusted }] of declared) {
    if (!Object.hasOwn(values, name)) state.value = initial;
    else state.value = isTrusted ? values[name] : untrusted(values[name]);
  }
}

/** Loads the values of the login `name`, and deletes those of any other. */
export function openKept(name) {
  if (owner === name) return;
  const stored = parse(sessionStorage.getItem(STORAGE));
  owner = name;
  load((stored.owner === name && stored.values) || {}, !stored.isUntrusted);
  save();
}

export function deleteKept() {
  owner = null;
  sessionStorage.removeItem(STORAGE);
  load({}, true);
}

/** The values as a text: empty if there are none, and null if a member of the feature `level` cannot take them. */
function exportKept(level) {
  const isInitial = ({ state, initial }) => JSON.stringify(state.peek()) === JSON.stringify(initial);
  if ([...declared.values()].every(isInitial)) return "";
  const text = encodeURIComponent(JSON.stringify(snapshot()));
  return text.length > MAX_EXPORT_LENGTH || level < POSTED_SINCE_LEVEL ? null : text;
}

/** Stops storing at this origin, so that a later visit does not find outdated values. */
function leaveKept() {
  owner = null;
  sessionStorage.removeItem(STORAGE);
}

export const canPassKept = (level) => exportKept(level) !== null;

/** Opens the dashboard at `url`, on a member of the feature `level`, and passes the values if it can. */
export function openWithKept(url, level) {
  const values = exportKept(level);
  if (values !== null) addEventListener("pagehide", leaveKept);
  if (!values) {
    location.replace(url);
    return;
  }
  const form = Object.assign(document.createElement("form"), {
    method: "post",
    enctype: "text/plain",
    action: url,
  });
  form.append(
    Object.assign(document.createElement("input"), { type: "hidden", name: "kept", value: values }),
  );
  document.body.append(form);
  form.submit();
}

/** What `openWithKept` has passed to this page, for `importKept`. Only the first call returns it. */
export function takePassedKept() {
  const element = document.querySelector("meta[name=kept]");
  element?.remove();
  return element?.content;
}

/** Two lists or two maps as one, in which `stored` takes precedence. */
function joined(stored, received) {
  if (Array.isArray(stored)) return Array.isArray(received) ? [...stored, ...received] : stored;
  return { ...received, ...stored };
}

/**
 * Stores passed values for the next `openKept`, together with what an earlier visit of this tab has left.
 * `isTrustedOwner(name)` tells whether it is authentic.
 */
export function importKept(text, isTrustedOwner) {
  const received = parse(new URLSearchParams(`values=${text}`).get("values"));
  const stored = parse(sessionStorage.getItem(STORAGE));
  let isUntrusted = !isTrustedOwner(received.owner);
  const earlier = Object.entries(stored.values ?? {}).filter(([, value]) => Object.keys(value ?? {}).length);
  const values = { ...received.values };
  if (earlier.length && stored.owner === received.owner) {
    for (const [name, value] of earlier) values[name] = joined(value, values[name]);
    isUntrusted ||= stored.isUntrusted;
  } else if (earlier.length && isUntrusted) return; // A link must not delete the values of another login.
  owner = null;
  sessionStorage.setItem(STORAGE, JSON.stringify({ owner: received.owner, values, isUntrusted }));
}
