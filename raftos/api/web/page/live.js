// What the page knows of the cluster, and how it stays true.
//
//   status     asked for every 2 s; so it is also what tells that this member is slow or gone
//   history    the last 15 minutes once, then what is new
//   events     one stream, read with fetch, which shows its errors; resumed after the last id
//
// An event only says that something changed: pages ask again, or for what follows what they have. So nothing
// drifts, and whatever was missed is made up for. A hidden page holds no connection, as browsers allow six to
// one address, all tabs together; it looks every 10 s whether its title should warn.
//
// Reads are stale: they work without a majority. Writes name the version that was seen, so they harm nobody.

import { batch, computed, effect, signal, skew, useEffect, useState } from "./lib.js";
import { canPassKept, deleteKept, importKept, openKept, openWithKept } from "./kept.js";
import { loginFinished, withLoginLock } from "./login-lock.js";
import { allowLeaving, consequenceOfLeaving, hasUnsavedWork } from "./unsaved.js";

const TOKEN = "raftos-token";
/** Its change tells the other tabs of a sign-out. A login that has only expired keeps its drafts. */
const SIGNED_OUT = "raftos-signed-out";
const POLL_MS = 2000, HIDDEN_MS = 10_000, SILENT_MS = 5000, GATHER_MS = 300, CODE_MS = 15_000;
/** Below the page's own timeout, so that the member can respond with the cause. */
const MEMBER_TIMEOUT = { "Raftos-Timeout-Ms": "4000" };
/** A login code is valid once, so its exchange must outlast a slow member. The login lock's lease is longer. */
const PATIENT = { headers: { "Raftos-Timeout-Ms": "12000" }, wait_ms: 14_000 };
/** A status that takes longer leaves the cluster's state unknown. */
const SLOW_MS = 4000;
const STATUS_TIMEOUT_MS = 8000;
/** A member that sends nothing at all for this long is frozen or unreachable. The login code is still valid then. */
const GONE_MS = 15_000;
/** A member that is without a quorum for less may be slow, or wait for an election. */
const CUT_OFF_MS = 5000;
const PROBE_TIMEOUT_MS = 4000;
/** Twice the silence after which the event stream reconnects. */
const STREAM_LATE_MS = 2 * SILENT_MS;
const MOST_LINES = 200, MOST_ROWS = 450;

export const me = signal(localStorage.getItem(TOKEN) ? undefined : null); // undefined: not known yet, null: nobody
export const signInProblem = signal(null);
export const trouble = signal(null); // why nothing new arrives
const lastStatus = signal(null);
const unconfirmedNode = (node) => (node.state === "alive" ? { ...node, state: "unknown", load: null } : node);
/** While nothing new arrives, no node counts as alive. */
export const status = computed(() => {
  const last = lastStatus.value;
  return last && trouble.value ? { ...last, nodes: last.nodes.map(unconfirmedNode) } : last;
});
const isCutOff = signal(false); // whether the member that sent the last status has lost its quorum
const failingQueries = signal(0);
const isStreamLate = signal(false);
/** Whether the member responds, but a part of the open page could not be refreshed. */
export const isPartlyUnknown = computed(() => failingQueries.value > 0 || isStreamLate.value);
/** Whether the open page is current. If it is not, it must call nothing healthy or stopped. */
export const isConfirmed = computed(() => !trouble.value && !isCutOff.value && !isPartlyUnknown.value);
export const streaming = signal(false);
export const feed = signal([]);
export const grantChanges = signal(0); // `access.js` counts them; each renews every query
export const history = signal({ step_ms: POLL_MS, times: [], commit_index: [], nodes: {} });
const member = signal(null); // the name of the member that serves this page, whatever its address
export const via = computed(() => member.value ?? status.value?.nodes.find((node) => node.endpoint === location.origin)?.name ?? location.host);

const LADDER = ["viewer", "user", "operator", "admin"];
/** Whether a button for this role is worth showing; the server judges all the same. */
export const may = (role) => LADDER.indexOf(me.value?.role) >= LADDER.indexOf(role);
/** Whether the caller is a member or an owner of this team. */
export const worksFor = (name) => Boolean(me.value?.teams?.some(({ team, rank }) => team === name && rank !== "reader"));

// Asking

export class Refused extends Error {
  constructor(error, status) {
    super(error?.message ?? `the member responded with status ${status}`);
    Object.assign(this, error, { status });
  }
}

const saysCutOff = (response) => response.headers.get("raftos-quorum") === "lost";

let respondedAt = 0; // when the member last sent anything
let streamedAt = 0;
let offsetMs = 0;
/** The members' wall clock in milliseconds, which the times in responses refer to. */
export const clusterWallMs = () => Date.now() - skew.value;
/** The wall-clock time of a recent moment in cluster time, which stands still while all members are stopped. */
const wallOf = (clusterMs) => clusterMs + offsetMs;

/** A version 7 UUID in cluster time. A command that is repeated with it is applied once. */
export function newRequestId() {
  const time = Math.round(clusterWallMs() - offsetMs).toString(16).padStart(12, "0");
  return `${time.slice(0, 8)}-${time.slice(8)}-7xxx-8xxx-xxxxxxxxxxxx`.replaceAll("x", () => (crypto.getRandomValues(new Uint8Array(1))[0] % 16).toString(16));
}

/** Whether the member that serves the page says that it has no quorum. This needs no login. */
export const hasLostQuorum = () => fetch("/livez", { signal: AbortSignal.timeout(1500) }).then(saysCutOff, () => false);

/** A token that was typed during an outage, when no login can be written. It is never stored. */
let typedToken = null;
const currentToken = () => typedToken ?? localStorage.getItem(TOKEN);
const bearer = (token) => ({ Authorization: `Bearer ${token}` });
export const credential = () => bearer(currentToken() ?? "");

/** A task's result may have integers that a double would round. */
const exactNumber = (_, value, { source }) => (typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER ? JSON.rawJSON(source) : value);

/** Replaces the browser's own words for a failed connection. */
export function noResponse(cause) {
  throw new Error("the member did not respond; if this was a change, check whether it took effect", { cause });
}

const LOGIN_ENDED = "Your login has ended: it expired, or a sign-out, a new password or an admin revoked it.";

/** With `isLogin`, a rejection concerns the credentials in the request, and does not end the current login. */
export async function ask(path, options = {}) {
  const { body, method, headers, signal: aborted, wait_ms = 5000, isLogin } = options;
  const limit = AbortSignal.timeout(wait_ms), token = currentToken();
  const answer = await fetch(path, {
    method: method ?? (body === undefined ? "GET" : "POST"),
    body: body === undefined ? undefined : JSON.stringify(body),
    headers: { ...credential(), ...(body === undefined ? {} : { "Content-Type": "application/json" }), ...headers },
    signal: aborted ? AbortSignal.any([aborted, limit]) : limit,
  }).catch(noResponse);
  respondedAt = Date.now();
  if (path === "/v1/status") isCutOff.value = saysCutOff(answer);
  const now = Number(answer.headers.get("raftos-time"));
  if (now) offsetMs = Number(answer.headers.get("raftos-ahead-ms"));
  if (now && Math.abs(clusterWallMs() - wallOf(now)) > 1500) skew.value = Date.now() - wallOf(now);
  if (answer.status === 401 && !isLogin) {
    await loginFinished(); // Another tab may have replaced the cookie while this request was in flight.
    if (![token, null].includes(currentToken())) return ask(path, options);
    if (currentToken() !== null) signInProblem.value ??= LOGIN_ENDED;
    forget();
  }
  const text = await answer.text().catch(noResponse);
  if (!answer.ok && !text.startsWith("{")) throw new Refused(null, answer.status); // From a proxy.
  const value = JSON.parse(text);
  if (value?.result && JSON.rawJSON) value.result = JSON.parse(text, exactNumber).result;
  if (!answer.ok) throw new Refused({ ...value.error, isBusy: answer.headers.has("retry-after") }, answer.status);
  return value;
}

const filled = (fields) => Object.entries(fields).filter(([, value]) => value != null && value !== "");

export function query(name, fields = {}) {
  const headers = fields.consistency === "linearizable" ? MEMBER_TIMEOUT : {};
  return ask(`/v1/${name}?${new URLSearchParams(filled({ consistency: "stale", ...fields }))}`, { headers });
}
export const command = (name, body) => ask(`/v1/${name}`, { body, wait_ms: 15_000 });

/** A query's result. It is renewed after each event of `topic`, and when `version` changes. The topic "poll" occurs every few seconds. */
export function useAnswer(name, fields, topic, version) {
  const [found, setFound] = useState({});
  useEffect(() => {
    let gone = false, timer = null;
    let sent = 0;
    let shown = 0; // Responses can arrive out of order.
    let isFailing = false;
    const setFailing = (fails) => {
      failingQueries.value += Number(fails) - Number(isFailing);
      isFailing = fails;
    };
    const renew = async () => {
      timer = null;
      const request = ++sent;
      try {
        const answer = await query(name, fields);
        if (gone || request < shown) return;
        shown = request;
        setFound({ answer, version });
        setFailing(false);
      } catch (error) {
        if (gone || request < shown) return;
        const isGone = [403, 404].includes(error.status);
        setFound((old) => ({ ...(isGone ? {} : old), problem: error.message, isMissing: error.status === 404 }));
        const isTemporary = !(error.status < 500) || error.isBusy;
        setFailing(isTemporary && fields?.consistency !== null); // The others also fail while any node is down.
        if (isTemporary) timer ??= setTimeout(renew, POLL_MS); // A member that starts, or none that answers.
      }
    };
    renew();
    const stops = [topic || []].flat().map((each) => on(each, () => { timer ??= setTimeout(renew, GATHER_MS); }));
    return () => { gone = true; setFailing(false); clearTimeout(timer); stops.forEach((stop) => stop()); };
  }, [name, JSON.stringify(fields), version, grantChanges.value]);
  return found;
}

// Who is signed in

/** The request carries the login that it replaces, if any, so that a sign-out also ends that one. */
async function enter(path, body, timeouts = { headers: MEMBER_TIMEOUT }) {
  const login = await ask(path, { body: { ...body, cookie: true }, isLogin: true, ...timeouts });
  localStorage.setItem(TOKEN, login.token);
  // A typed token has the same identity as its login, so the open forms can stay.
  if (!typedToken) me.value = undefined;
  typedToken = null;
}

const askWithToken = (path, token, body) => ask(path, { body, headers: { ...bearer(token), ...MEMBER_TIMEOUT }, isLogin: true });

async function exchangeToken(token) {
  const { code } = await askWithToken("/v1/login/code", token, {});
  await useCode(code);
}

async function signInWithToken(token) {
  const [stray] = token.match(/[^ -~]/u) ?? []; // The browser would not send it in a header.
  if (stray) throw new Refused({ message: `This is not a whole token: it contains “${stray}”. Copy it again.` }, 400);
  const who = await askWithToken("/v1/whoami", token);
  try {
    if (!(await hasLostQuorum())) return await exchangeToken(token);
  } catch (error) {
    if (!["no_quorum", "outcome_unknown"].includes(error.code)) throw error;
  }
  typedToken = token;
  me.value = who;
}

/** With a name and a password, or with a token, which is exchanged for a login as soon as there is a quorum. */
export async function signIn({ user, password, token }) {
  await pendingLogout; // Its response deletes the cookie.
  if (token) await signInWithToken(token.trim());
  else await withLoginLock(() => enter("/v1/login", { user, password }));
  start();
}

let pendingExchange = null;
let pendingLogout = null;

/** A denial is final, as for a JWT. After any other error, the next poll tries again. */
async function exchangeTypedToken() {
  try {
    await exchangeToken(typedToken);
  } catch (error) {
    if (error.status !== 403) return;
    signInProblem.value = error.message;
    forget();
  }
}

const identityOf = (who) => `${who?.role}:${who?.name}`;
/** The same for the logins that a sign-out ends together. */
const signInOf = (who) => [identityOf(who), who?.sign_in].filter(Boolean).join(":");

// What the page has loaded, and its login code, belong to one identity. Another one gets a new page.
let loadedFor = null;
effect(() => {
  if (!me.value) return;
  loadedFor ??= identityOf(me.value);
  if (loadedFor === identityOf(me.value)) {
    openKept(me.value.name);
  } else if (typedToken) { // A reload would lose the token. Only the sign-in form is open, so little else is loaded.
    loadedFor = identityOf(me.value);
    openKept(me.value.name);
  } else {
    allowLeaving();
    location.reload();
  }
});

/** Follows a change of the user's role, without the reload that would discard open forms. */
function updateIdentity(who) {
  const hasSameTeams = JSON.stringify(who.teams) === JSON.stringify(me.value?.teams);
  if (signInOf(who) === signInOf(me.value) && who.cluster_id === me.value.cluster_id && hasSameTeams) return;
  if (who.name === me.value?.name) loadedFor = identityOf(who);
  me.value = who;
}

/** Exchange a code for a login. After a failover of the sign-in `resumed`, another tab's login is used if it is the same. */
export const useCode = (code, resumed) => withLoginLock(async () => {
  const current = resumed && localStorage.getItem(TOKEN) && await ask("/v1/whoami", { isLogin: true }).catch(() => null);
  if (current && signInOf(current) === resumed) me.value = current;
  else await enter("/v1/login/enter", { code }, PATIENT);
});

/** Completes a failover that has passed kept values. Only the login code proves that they come from the user's own page. */
export async function useCodeWithKept(code, values) {
  let who = null;
  try {
    await useCode(code);
    who = await ask("/v1/whoami");
  } finally {
    importKept(values, (name) => name === who?.name);
  }
}

/** The id of this browser's login; undefined with a typed token. */
export const ownLoginId = () => localStorage.getItem(TOKEN)?.split("_")[2];

// Another tab has signed in or out.
addEventListener("storage", ({ key, newValue }) => {
  if (key !== TOKEN) return;
  if (newValue) signInProblem.value = null;
  typedToken = null;
  me.value = newValue ? undefined : null;
  if (newValue) start();
  else stop();
});
addEventListener("storage", ({ key }) => key === SIGNED_OUT && deleteKept());

const OLDER_LOGINS = "You are signed out here. This login is from before the cluster's upgrade was complete, "
  + "so this browser may still be signed in at other members. Sign out there too.";

/** Signs this browser out immediately, and then reports if the cluster could not revoke the login. */
export async function signOut() {
  await pendingExchange;
  const id = ownLoginId();
  const report = (cause) => {
    signInProblem.value = `This browser is signed out, but its login could not be ended, because ${cause}. `
      + `It stays valid until it expires, or until you revoke ${id} on the Tokens page.`;
  };
  const mayLeaveLogins = me.value && !me.value.sign_in && status.value?.nodes.length > 1;
  signInProblem.value = null;
  // A logout would revoke the typed token itself, which the user's other clients need.
  if (!typedToken) {
    if (isCutOff.value) report("there is no quorum");
    pendingLogout = ask("/v1/logout", { body: {}, headers: MEMBER_TIMEOUT, isLogin: true }).then(
      () => { signInProblem.value = mayLeaveLogins ? OLDER_LOGINS : null; },
      (error) => error.status === 401 || report(error.code === "no_quorum" || isCutOff.value ? "there is no quorum" : "the cluster did not confirm it"),
    );
  }
  forget();
  deleteKept();
  localStorage.setItem(SIGNED_OUT, Math.random());
}

function forget() {
  typedToken = null;
  localStorage.removeItem(TOKEN);
  me.value = null;
  stop();
}

// Staying current

let running = null, listening = null, last = null, code = null, codeAt = 0;

const rest = (ms, aborted) => new Promise((go) => {
  const timer = setTimeout(go, ms);
  aborted.addEventListener("abort", () => { clearTimeout(timer); go(); });
});

export function start() {
  if (running) return;
  running = new AbortController();
  poll(running.signal);
  listen();
}

function stop() {
  running?.abort();
  running = null;
  hush();
  feed.value = [];
  last = null;
  code = null;
  codeAt = 0;
}

function listen() {
  if (listening || document.hidden) return;
  listening = new AbortController();
  streamedAt = Date.now();
  stream(listening.signal);
}

function hush() {
  listening?.abort();
  listening = null;
  streaming.value = false;
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden) hush();
  else if (running) listen();
});

async function refreshStatus(aborted) {
  const slow = setTimeout(() => { trouble.value ??= `${via.value} is slow to respond`; }, SLOW_MS);
  try {
    const now = await ask("/v1/status", { signal: aborted, wait_ms: STATUS_TIMEOUT_MS });
    batch(() => {
      lastStatus.value = now;
      trouble.value = null;
      isStreamLate.value = listening !== null && Date.now() - streamedAt > STREAM_LATE_MS;
    });
  } finally {
    clearTimeout(slow);
  }
}

async function refreshHistory() {
  if (document.hidden) return;
  const past = await query("history", { since_ms: history.value.times.at(-1), consistency: null });
  history.value = longer(history.value, past);
}

async function refreshIdentity(aborted) {
  const who = await ask("/v1/whoami", { signal: aborted, wait_ms: STATUS_TIMEOUT_MS });
  if (!aborted.aborted) updateIdentity(who);
}

/** Shows each response as it arrives. Returns the status request's error, if any; the next poll repeats the others. */
async function refresh(aborted) {
  const [{ reason }] = await Promise.allSettled([refreshStatus(aborted), refreshHistory(), refreshIdentity(aborted)]);
  return reason;
}

const isSlowness = (error) => error.cause?.name === "TimeoutError" || error.isBusy;

async function poll(aborted) {
  let failures = 0; // Consecutive ones that slowness does not explain.
  let failingSince = null;
  let cutOffSince = null;
  while (!aborted.aborted) {
    const startedAt = Date.now();
    const error = await refresh(aborted);
    if (aborted.aborted) return;
    renewCode(aborted);
    if (error) {
      failingSince ??= startedAt;
      failures = isSlowness(error) ? 0 : failures + 1;
      const silentMs = Date.now() - Math.max(failingSince, respondedAt);
      if (failures >= 2 || silentMs > GONE_MS) await moveOn({ needsQuorum: Date.now() - failingSince < GONE_MS });
      else if (!failures) trouble.value = `${via.value} is slow to respond`;
    } else {
      failures = 0;
      failingSince = null;
      cutOffSince = isCutOff.value ? cutOffSince ?? startedAt : null;
      if (typedToken && !isCutOff.value) {
        pendingExchange = exchangeTypedToken();
        await pendingExchange;
      }
      if (cutOffSince && Date.now() - cutOffSince > CUT_OFF_MS) await moveToMajority();
      if (!document.hidden) for (const [topic, heard] of listeners) if (topic === "poll") heard();
    }
    await rest(document.hidden && !error && !cutOffSince ? HIDDEN_MS : POLL_MS, aborted);
  }
}

/** A code that lets this page in at another member, should this one go. It is good for a minute. */
async function renewCode(aborted) {
  if (!(status.value?.nodes.length > 1) || Date.now() - codeAt < CODE_MS) return;
  codeAt = Date.now();
  try {
    ({ code } = await ask("/v1/login/code", { body: {}, signal: aborted, wait_ms: CODE_MS }));
  } catch {
    codeAt = 0; // The next poll tries again.
  }
}

const joined = (old, more) => [...old, ...more].slice(-MOST_ROWS);

function longer(known, more) {
  if (!more.times.length) return known;
  const nodes = {};
  const absent = (count, name) => Array(count).fill(name === "role" ? -1 : 0);
  for (const name of new Set([...Object.keys(known.nodes), ...Object.keys(more.nodes)])) {
    const [old, late] = [known.nodes[name], more.nodes[name]];
    nodes[name] = Object.fromEntries(Object.keys(late ?? old).map((each) => [
      each,
      joined(old?.[each] ?? absent(known.times.length, each), late?.[each] ?? absent(more.times.length, each)),
    ]));
  }
  return {
    step_ms: Math.max(known.times.length ? known.step_ms : 0, more.step_ms),
    times: joined(known.times, more.times),
    commit_index: joined(known.commit_index, more.commit_index),
    nodes,
  };
}

// Another member is another origin, so the page is loaded again and its forms are emptied.
const editedFields = new Set();
let staysForInput = false;
addEventListener("input", ({ target }) => {
  for (const field of editedFields) if (!field.isConnected) editedFields.delete(field);
  if (target.form && ["text", "textarea"].includes(target.type)) editedFields.add(target);
});

const levelOf = (endpoint) => status.value.nodes.find((node) => node.endpoint === endpoint)?.level;

/** Asks once before unsaved input is discarded. A form whose input is stored has `data-saved="true"`. */
function mayLeave(endpoint, problem) {
  const isUnsaved = (field) => field.isConnected && (field.form.dataset.saved ?? String(!field.value)) === "false";
  if (canPassKept(levelOf(endpoint)) && !hasUnsavedWork() && ![...editedFields].some(isUnsaved)) return true;
  staysForInput ||= !confirm(`${via.value} ${problem}. Continue on another member and ${consequenceOfLeaving()}?`);
  if (staysForInput) trouble.value = `${via.value} ${problem}. Copy your unsaved input, then open another page to continue`;
  return !staysForInput;
}

function otherEndpoints() {
  const nodes = status.value?.nodes ?? [];
  // A proxy that changes the scheme, such as `raftos dashboard` with TLS, fails over by itself.
  return nodes.filter((node) => node.name !== via.value && node.endpoint?.startsWith(location.protocol)).map((node) => node.endpoint);
}

/** A member that responds, as `{endpoint, hasQuorum}`; else null. One that is still starting does not count. */
async function probe(endpoint) {
  const response = await fetch(`${endpoint}/livez`, { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) }).catch(() => null);
  return response?.ok ? { endpoint, hasQuorum: !saysCutOff(response) } : null;
}

/** The first other member that reports a quorum, or else any that responds. */
async function findOtherMember() {
  const probes = otherEndpoints().map(probe);
  const withQuorum = probes.map(async (pending) => {
    const found = await pending;
    if (!found?.hasQuorum) throw new Error("no quorum");
    return found;
  });
  return Promise.any(withQuorum).catch(async () => (await Promise.all(probes)).find(Boolean));
}

async function moveTo(endpoint, problem) {
  if (!running || !mayLeave(endpoint, problem)) return;
  document.body.inert = true; // Later input would not reach the next member.
  if (!(await probe(endpoint))) { // It has failed meanwhile, perhaps while the question was open.
    document.body.inert = false;
    return;
  }
  allowLeaving();
  openWithKept(`${endpoint}/?${new URLSearchParams({ resume: signInOf(me.value) })}#enter=${code ?? "none"}${location.hash.replace(/^#/, "")}`, levelOf(endpoint));
  if (running) await rest(GONE_MS, running.signal); // Another attempt would cancel a slow navigation.
}

async function moveToMajority() {
  const next = await findOtherMember();
  if (next?.hasQuorum) await moveTo(next.endpoint, "has lost its quorum");
}

/**
 * The member that served this page is gone: continue at another, at the same place. One without a quorum cannot
 * accept the login code, so `needsQuorum` waits for an election.
 */
async function moveOn({ needsQuorum }) {
  const problem = `${via.value} is not responding`;
  trouble.value ??= problem;
  const next = await findOtherMember();
  trouble.value = !next && otherEndpoints().length ? "No member is reachable" : problem;
  if (next && (next.hasQuorum || !needsQuorum)) await moveTo(next.endpoint, "is not responding");
}

// Events

const listeners = new Set();

/** Call `heard(event)` for every event whose type starts with `topic`, or with one of several; returns how to stop. */
export function on(topic, heard) {
  const added = [topic].flat().map((each) => [each, heard]);
  for (const each of added) listeners.add(each);
  return () => added.forEach((each) => listeners.delete(each));
}

const isOldBookmark = (message) => message.event === "bookmark" && JSON.parse(message.data).age_ms > SILENT_MS;

async function stream(aborted) {
  while (!aborted.aborted) {
    const silence = new AbortController();
    let timer;
    const alive = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENT_MS);
    };
    try {
      alive();
      const answer = await fetch(`/v1/events?consistency=stale&since=${last ?? -40}&messages=true`, {
        headers: credential(), signal: AbortSignal.any([aborted, silence.signal]),
      });
      if (answer.status === 410) { // What followed is kept no more: everybody asks anew.
        last = null;
        for (const [topic, heard] of listeners) heard({ type: topic, missed: true });
      }
      if (!answer.ok) throw new Error(answer.status);
      streaming.value = true;
      for await (const messages of read(answer)) {
        alive();
        respondedAt = Date.now();
        take(messages);
        // Behind a proxy, the status may already come from a member of the majority.
        if (!messages.some(isOldBookmark)) streamedAt = Date.now();
        else if (!isCutOff.value) silence.abort();
      }
    } catch { /* The status says what is wrong. */ }
    clearTimeout(timer);
    streaming.value = false;
    await rest(500 + Math.random() * 500, aborted);
  }
}

/** The server-sent events of a response, in batches of `{id, event, data}`. */
async function* read(answer) {
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  const field = (line) => [line.slice(0, line.indexOf(":")), line.slice(line.indexOf(":") + 1).trim()];
  let begun = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const blocks = (begun + value).split("\n\n");
    begun = blocks.pop();
    yield blocks.map((block) => Object.fromEntries(block.split("\n").map(field)));
  }
}

const PAGE_REVISIONS = 1000, ALL_RETAINED = -1e15;

/** A page of events that ends at revision `until`, or now. `older` is the next page's `until`; 0 after the last. */
export async function pastEvents(until) {
  const finished = new AbortController(), events = [];
  const open = (since) => fetch(`/v1/events?consistency=stale&since=${since}`, {
    headers: credential(), signal: AbortSignal.any([finished.signal, AbortSignal.timeout(15_000)]),
  }).catch(noResponse);
  try {
    let older = until && Math.max(0, until - PAGE_REVISIONS), answer = await open(older ?? -PAGE_REVISIONS);
    if (answer.status === 410) [older, answer] = [0, await open(ALL_RETAINED)];
    if (!answer.ok) throw new Refused((await answer.json()).error, answer.status);
    for await (const messages of read(answer)) {
      for (const message of messages.filter((each) => each.event)) {
        const event = JSON.parse(message.data);
        if (message.event === "end") throw new Refused(event.error);
        if (message.event === "bookmark" || event.revision > until) {
          older ??= event.revision <= PAGE_REVISIONS ? 0 : (events[0] ?? event).revision - 1;
          return { events, older, until: until ?? event.revision };
        }
        events.push(event);
      }
    }
    throw new Error("the connection closed before all events arrived");
  } finally {
    finished.abort();
  }
}

let gathered = [], soon = null;
/** The cluster's own bookkeeping, and how far people have read. */
const INTERNAL = /^(files\.(stored|placed|released|purged)|inodes\.changed|members\.announced|chat\.marked)$/;
const isInternal = (event) => INTERNAL.test(event.type) || /^\/\.jobs(\/|$)/.test(event.path ?? "") || event.key?.startsWith?.(".flows/");

function take(messages) {
  for (const found of messages) {
    if (found.event === "bookmark") member.value = JSON.parse(found.data).member;
    if (found.id) last = found.id;
    if (!found.event || found.event === "bookmark" || found.event === "end") continue;
    const event = JSON.parse(found.data);
    // The feed must not keep a text, which may be redacted later.
    gathered.push(event.type === "chat.posted" ? { ...event, message: undefined } : event);
    for (const [topic, heard] of listeners) if (event.type.startsWith(topic)) heard(event);
  }
  soon ??= setTimeout(() => {
    soon = null;
    if (gathered.length) feed.value = lines(feed.value, gathered).slice(-MOST_LINES);
    gathered = [];
  }, GATHER_MS);
}

/** Empties the feed, and reads the latest events again under the current grants. */
export function reloadFeed() {
  hush();
  gathered = [];
  feed.value = [];
  last = null;
  if (running) listen();
}

/** Writes of one minute and kind are one line, so that they do not push away what matters. */
export function lines(known, events) {
  const found = [...known];
  for (const event of events) {
    if (isInternal(event)) continue;
    const many = /^(kv|tasks|files|services)\./.test(event.type);
    // Each failed submission keeps its own line.
    const alike = (line) => line.type === event.type && line.state === event.state && (event.type !== "services.changed" || line.name === event.name) && (event.state !== "failed" || line.id === event.id);
    const at = many ? found.findLastIndex((line) => alike(line) && event.time_ms - line.began < 60_000) : -1;
    const [before] = at < 0 ? [] : found.splice(at, 1);
    found.push({ ...event, began: before?.began ?? event.time_ms, count: (before?.count ?? 0) + (event.tasks?.length ?? 1) });
  }
  return found;
}
