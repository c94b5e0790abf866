// Keys and held locks: browsed by folder, changed without overwriting anybody.

import { namesHint, usePermissions, writable } from "../access.js";
import { Command, Empty, Icon, Back, Said, Split, bytes, clock, html, lasted, number, shell, to, useEffect, useFilter, useRef, useState, date } from "../lib.js";
import { clusterWallMs, command, grantChanges, newRequestId, on, query, useAnswer } from "../live.js";
import { Pager } from "../table.js";
import { allowLeaving, useLeaveQuestion } from "../unsaved.js";

const PAGE = 100, MOST = 500, GATHER_MS = 500, TYPING_MS = 120;
const ABSENT = { version: 0 };
const MIN_TTL_MS = 1000, LOCKED = "lock/", MAX_LOCKS = 1000;
const LOCK_TOPICS = ["kv.locked", "kv.unlocked", "poll"]; // A renewal has no event.

/** A version restarts when its key is deleted, but a revision never repeats. */
const unchangedSince = (known) => (known?.revision ? { expect_revision: known.revision } : { expect_version: 0 });

const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/** A textarea shows every line ending as LF. */
const shown = (text) => text.replace(/\r\n?/g, "\n");

/** Apply an edit of `shown(before)` to `before`, keeping its line endings. New lines use CRLF if it has any. */
function withEdit(before, typed) {
  if (!before.includes("\r")) return typed;
  const units = before.match(/\r\n|[^]/g), old = shown(before), shorter = Math.min(old.length, typed.length);
  let head = 0, tail = 0;
  while (head < shorter && old[head] === typed[head]) head += 1;
  while (head + tail < shorter && old.at(-1 - tail) === typed.at(-1 - tail)) tail += 1;
  const inserted = typed.slice(head, typed.length - tail).replaceAll("\n", before.includes("\r\n") ? "\r\n" : "\n");
  return units.slice(0, head).join("") + inserted + units.slice(units.length - tail).join("");
}

export function Keys({ rest }) {
  const chosen = rest.length ? rest.join("/") : undefined; // Whoever types an address leaves slashes as they are.
  const [prefix, setPrefix] = useFilter("prefix", folderOf(chosen ?? "")), [page, setPage] = useState(null), [problem, setProblem] = useState(null), [fresh, setFresh] = useState(0);
  const [extended, setExtended] = useState(null);
  const limit = extended?.prefix === prefix ? extended.limit : PAGE;
  const position = extended?.prefix === prefix ? extended.position : null;
  const pager = (next) => html`<${Pager} key=${prefix} position=${position} next=${next} set=${(cursor) => setExtended({ prefix, limit, position: cursor })} />`;
  const folder = folderOf(prefix), showsLocks = prefix.startsWith(LOCKED), isTyped = prefix !== folder;
  const locks = useAnswer("kv/list", { prefix: showsLocks ? prefix : LOCKED, limit: MAX_LOCKS, keys_only: !showsLocks, cursor: showsLocks ? position : null }, LOCK_TOPICS).answer;
  useEffect(() => {
    let gone = false;
    const timer = setTimeout(async () => {
      try {
        const found = await query("kv/list", { prefix, limit, by_folder: true, cursor: showsLocks ? null : position });
        if (!gone) { setPage({ ...found, folder }); setProblem(null); }
      } catch (error) {
        if (gone) return;
        setProblem(error.message);
        if (error.status === 403) setPage(null);
      }
    }, isTyped ? TYPING_MS : 0);
    return () => { gone = true; clearTimeout(timer); };
  }, [prefix, limit, position, fresh, grantChanges.value]);
  useEffect(() => {
    let timer = null;
    const stop = on("kv.", (event) => {
      if (event.missed || event.key?.startsWith(prefix)) timer ??= setTimeout(() => { timer = null; setFresh((count) => count + 1); }, GATHER_MS);
    });
    return () => { stop(); clearTimeout(timer); };
  }, [prefix]);
  const more = () => setExtended({ prefix, limit: Math.min(MOST, limit + PAGE) });
  const { may_write: mayWriteHere, places } = usePermissions("kv", folder);
  const { items = [], folders: used = [], cursor } = page ?? {};
  // The caller's own folders are listed even before their first key.
  const granted = page && !prefix && !position ? (places ?? []).map((place) => place.name).filter((name) => name.endsWith("/")) : [];
  const folders = [...new Set([...granted, ...used])];
  const newPrefix = mayWriteHere ? folder : writable(places)[0]?.name;
  const own = (key) => key.slice(page.folder.length) || key;
  const into = (path, icon, label, note) => html`
    <li key=${path}><button onClick=${() => setPrefix(path)}><${Icon} name=${icon} /><span>${label}</span><small>${note}</small></button></li>`;
  const held = !prefix && locks?.items.length > 0 && into(LOCKED, "secrets", "Locks", `${number(locks.items.length)}${locks.cursor ? "+" : ""} held`);
  const keys = page && !items.length && !folders.length && !held
    ? html`<${Empty} title=${prefix ? `No key begins with “${prefix}”` : "No keys yet"}>${!prefix && html`<${Command}>raftos kv put greeting hello<//>`}<//>` : html`
      <ul class="rows">${held}${folders.map((path) => into(path, "folder", own(path)))}${items.map((key) => html`
        <li key=${key.key}><a href=${to("keys", key.key)} aria-current=${chosen === key.key}><${Icon} name="keys" /><span>${own(key.key)}</span><small>v${number(key.version)}</small></a></li>`)}</ul>
      ${cursor && limit < MOST && html`<button class="quiet wide" onClick=${more}>Show more</button>`}`;
  const list = html`
    <section class="card list">
      <header><h1>Keys</h1>${newPrefix !== undefined && html`<a class="button" href="#/keys/"><${Icon} name="plus" />New</a>`}</header>
      <label class="find"><${Icon} name="search" /><input id="find" type="search" placeholder="Prefix …" aria-label="Key prefix" value=${prefix} onInput=${(event) => setPrefix(event.target.value)} /></label>
      ${folder && html`<ul class="rows">${into(folderOf(folder.slice(0, -1)), "back", `Up to ${folderOf(folder.slice(0, -1)) || "all keys"}`)}</ul>`}
      ${problem && html`<p class="problem">${problem}</p>`}
      ${showsLocks ? locks && html`<${Locks} page=${locks} />` : keys}
      ${pager(showsLocks ? locks?.cursor : limit === MOST && cursor)}
    </section>`;
  const pane = chosen === undefined ? html`<section class="card pane"><${Empty} title="Choose a key">or create one.<//></section>`
    : html`<${Key} key=${chosen} name=${chosen} folder=${showsLocks ? "" : newPrefix ?? folder} />`;
  return html`<${Split} chosen=${chosen !== undefined} list=${list} pane=${pane} />`;
}

const timeLeft = (lock) => (lock.expires_ms ? `${lasted(Math.max(1, Math.round((lock.expires_ms - clusterWallMs()) / 1000)) * 1000).replace(".0", "")} left` : "no expiry");

/** The CLI and the SDK store the holder as JSON; other clients store any text. */
function ownerOf(lock) {
  try {
    return String(JSON.parse(lock.value).owner ?? lock.value);
  } catch {
    return lock.value;
  }
}

function Locks({ page }) {
  clock.value; // Reading it renders this again every second.
  if (!page.items.length) return html`<${Empty} title="No lock is held" />`;
  return html`
    <ul class="rows" aria-label="Held locks">${page.items.map((lock) => html`
      <li key=${lock.key} class="kept"><span class="parts"><b>${lock.key.slice(LOCKED.length)}</b><br />${ownerOf(lock)}</span><small>${timeLeft(lock)}</small></li>`)}</ul>`;
}

/** The text in the form is the user's own until it is saved: what others write is shown, never put in its place. */
function Key({ name, folder }) {
  const isNew = name === "", [known, setKnown] = useState(null), [text, setText] = useState(""), [typedKey, setKey] = useState(null), [said, setSaid] = useState(null);
  const key = typedKey ?? folder;
  const permissions = usePermissions("kv", name);
  const mayWrite = isNew ? writable(permissions.places).length > 0 : permissions.may_write;
  const isDenied = !isNew && permissions.may_read === false;
  const request = useRef(null); // A write whose outcome is unknown, with its id, so that a retry is applied once.
  const [theirs, setTheirs] = useState(null), [saving, setSaving] = useState(false); // `theirs` conflicts with the form's text.
  const isSaved = text === (known?.value ?? "");
  useLeaveQuestion(isSaved || isDenied ? null : `Discard your unsaved edit of ${isNew ? "the new key" : name}?`);
  const [fresh, setFresh] = useState(0);
  useEffect(() => {
    let timer = null;
    const stop = on("kv.", (event) => {
      if ((event.key ?? name) === name) timer ??= setTimeout(() => { timer = null; setFresh((count) => count + 1); }, GATHER_MS);
    });
    return () => { stop(); clearTimeout(timer); };
  }, []);
  const current = useRef();
  current.current = { known, text, theirs };
  const read = (consistency) => query("kv/get", { key: name, consistency }).catch((error) => {
    if (error.code === "not_found") return ABSENT;
    throw error;
  });
  const adopt = (found) => { setKnown(found); setTheirs(null); setSaid(null); request.current = null; };
  const take = (found) => { adopt(found); setText(found.value ?? ""); };
  useEffect(() => {
    if (isNew || saving) return undefined;
    let gone = false;
    read("stale").then((found) => {
      const form = current.current;
      if (gone || found === form.known || found.revision <= (form.theirs ?? form.known)?.revision) return;
      const untouched = !form.theirs && found !== ABSENT && form.text === (form.known?.value ?? "");
      if (!form.known || untouched || found.value === form.text) take(found);
      else setTheirs(found);
    }, (error) => gone || setSaid({ bad: error.message }));
    return () => { gone = true; };
  }, [name, fresh, saving]);
  // A retried write returns its original result, so only a read shows whether the value is still the latest.
  const verify = async (done) => {
    try {
      const found = await read("linearizable");
      if (found.revision === done.revision) {
        adopt(found);
        setSaid({ ok: `Saved as version ${done.version}.` });
      } else setTheirs(found);
    } catch (error) {
      setSaid({ bad: `Version ${done.version} was written, but may no longer be the latest: ${error.message}` });
    }
  };
  // The member words a conflict in revisions, but this page shows versions.
  const report = (error) => {
    const conflict = isNew ? `${key} exists. Choose another name, or open that key.` : "Nothing was changed, because another client was first.";
    setSaid({ bad: error.code === "conflict" ? conflict : error.message });
  };
  const save = async (event) => {
    event.preventDefault();
    const ttl_ms = known?.expires_ms ? Math.max(MIN_TTL_MS, known.expires_ms - clusterWallMs()) : null;
    const wanted = request.current ?? { key: isNew ? key : name, value: text, ...unchangedSince(known), ttl_ms, request_id: newRequestId() };
    setSaving(true);
    setSaid(null);
    try {
      const done = await command("kv/put", wanted);
      request.current = null;
      if (isNew) {
        allowLeaving();
        location.hash = to("keys", key);
      } else await verify(done);
    } catch (error) {
      request.current = error.code === "outcome_unknown" ? wanted : null;
      report(error);
    }
    setSaving(false);
  };
  const remove = async () => {
    if (!confirm(`Delete ${name}?`)) return;
    try {
      await command("kv/delete", { key: name, ...unchangedSince(known) });
      allowLeaving();
      location.hash = "#/keys";
    } catch (error) {
      report(error);
    }
  };
  const facts = known === ABSENT ? "does not exist" : known && `version ${known.version} · revision ${number(known.revision)}${known.expires_ms ? ` · expires ${date(known.expires_ms)}` : ""}`;
  if (isDenied) return html`<section class="card pane"><header><${Back} page="keys" /><h2>${name}</h2></header><p class="problem">You may not read this key.</p></section>`;
  return html`
    <form class="card pane" onSubmit=${save} data-saved=${String(isSaved)}>
      <header><${Back} page="keys" /><h2>${isNew ? "A new key" : name}</h2>${known && html`<small>${facts}</small>`}</header>
      ${isNew && html`<label>Key<input required value=${key} onInput=${(event) => { setKey(event.target.value); request.current = null; }} /></label><p class="hint">${namesHint(permissions.places)}</p>`}
      ${known?.value_base64 ? html`<p class="hint grow">Not text: ${bytes(atob(known.value_base64).length)}.</p>` : html`
        <label class="grow"><span class="unseen">Value</span>
          <textarea spellcheck="false" readonly=${!mayWrite || !(isNew || known)} value=${shown(text)} onInput=${(event) => { setText(withEdit(text, event.target.value)); setKey(key); request.current = null; }}></textarea></label>`}
      ${!(theirs && said?.ok) && html`<${Said} said=${said} />`}
      ${theirs && html`<${Theirs} found=${theirs} take=${() => take(theirs)} keep=${() => adopt({ ...theirs, value_base64: null })} />`}
      <footer>
        ${mayWrite && !known?.value_base64 && html`<button class="button" disabled=${saving}>Save</button>`}
        ${mayWrite && known?.version > 0 && html`<button type="button" class="quiet danger" onClick=${remove}>Delete</button>`}
        ${mayWrite === false && html`<small>read-only</small>`}
        <span class="grow"></span>${!isNew && html`<${Command}>${shell("raftos kv get", name)}<//>`}
      </footer>
    </form>`;
}

const Theirs = ({ found, take, keep }) => html`
  <div role="alert">
    <p class="problem">${found === ABSENT ? "The key was deleted" : `Another client wrote version ${found.version}`} meanwhile. Your edit is still here.</p>
    ${found !== ABSENT && html`<details open><summary>Theirs</summary><pre>${found.value ?? "not text"}</pre></details>`}
    <button type="button" class="quiet" onClick=${take}>Take theirs</button>
    <button type="button" class="quiet" onClick=${keep}>Keep mine</button>
  </div>`;
