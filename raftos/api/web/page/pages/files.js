// Files: a folder's entries, put there by dragging, fetched by a click, with their versions and where the copies are.

import { usePermissions } from "../access.js";
import { Command, Empty, Icon, Loading, Said, ago, bytes, html, number, saveFile, shell, since, to, useState, useVisitState } from "../lib.js";
import { command, credential, hasLostQuorum, me, noResponse, useAnswer } from "../live.js";
import { Filter, Pager } from "../table.js";
import { DeletedFiles } from "./deleted-files.js";
import { DeleteFolder, Rename } from "./file-actions.js";
import { contentUrl, pageOf, parentOf, under } from "./file-paths.js";
import { Preview } from "./file-preview.js";
import { Origin } from "./origin.js";
import { usePagedSearch } from "./paged-search.js";
import { useDrop, useUploads } from "./upload-progress.js";

const PAGE = 500, VERSIONS_PAGE = 50;
const CHANGED = "Nothing was changed, because another client has written a newer version. Check it, and try again.";
const home = () => `/home/${me.value?.name}`;
/** The folders of a caller who may read everything. */
const ownFolders = () => [home(), ...(me.value?.teams ?? []).map(({ team }) => `/${team}`)];

const readOnly = (folder) => ({ bad: `Nothing was uploaded: you may not write to ${folder}.` });

export function Files({ rest }) {
  const path = `/${rest.filter(Boolean).join("/")}`;
  return html`<${Place} key=${path} path=${path} />`;
}

function Place({ path }) {
  const { answer: stat, problem, isMissing } = useAnswer("files/stat", { path }, "files.");
  const { may_write: mayWrite, places } = usePermissions("files", path);
  const granted = places?.map((place) => place.name) ?? [];
  if (!places || (path !== "/" && !stat && !problem)) return problem ? html`<p class="problem">${problem}</p>` : html`<${Loading} />`;
  if (path === "/" && !granted.includes("/")) return html`<${Places} places=${places} />`;
  const isUnused = isMissing && [home(), ...granted].includes(path); // Such a folder does not exist until the first upload.
  if (path !== "/" && !stat && !isUnused) return html`<section class="card"><${Trail} path=${path} /><p class="problem">${problem}</p></section><${DeletedFiles} path=${path} />`;
  return stat?.kind === "file" ? html`<${File} path=${path} stat=${stat} mayWrite=${mayWrite} />` : html`<${Folder} path=${path} mayWrite=${mayWrite} isGranted=${granted.includes(path)} />`;
}

/** The first page of a caller who may read only some folders. */
function Places({ places }) {
  const row = ({ name, may_write }) => html`
    <li key=${name}><a href=${pageOf(name)}><${Icon} name="folder" /><span>${name}</span><small>${!may_write && "read-only"}</small></a></li>`;
  if (!places.length) return html`<section class="card"><header><h1>Files</h1></header><${Empty} title="You have no folder">Ask an admin for a team or a policy.<//></section>`;
  return html`
    <section class="card"><header><h1>Files</h1></header><ul class="rows">${places.map(row)}</ul></section>
    <${DeletedFiles} path="/" />`;
}

const Trail = ({ path }) => {
  const parts = path.split("/").filter(Boolean);
  return html`
    <h1 class="trail">${parts.length ? html`<a href="#/files">Files</a>` : "Files"}${parts.map((part, at) => html` <span>/</span> ${at === parts.length - 1 ? part : html`<a href=${to("files", ...parts.slice(0, at + 1))}>${part}</a>`}`)}</h1>`;
};

/** `isGranted`: a grant names this very folder, so the caller could not give it another name. */
function Folder({ path, mayWrite, isGranted }) {
  const [position, setPosition] = useVisitState("position", null), [text, setText] = useVisitState("text", ""), [said, setSaid] = useState(null);
  const { page, problem, isMissing } = usePagedSearch({ list: "files/list", field: "name", limit: PAGE, path, position, text });
  const { items, next } = page ?? {};
  const uploads = useUploads(path);
  const over = useDrop(mayWrite ? uploads.start : () => setSaid(readOnly(path)));
  const mayChange = path !== "/" && !isMissing && mayWrite;
  const create = async (event) => {
    event.preventDefault();
    const { name } = event.target.elements;
    if (!name.value.trim()) return setSaid({ bad: "Enter a name that is not only spaces." });
    try { await command("files/mkdir", { path: under(path, name.value) }); event.target.reset(); setSaid(null); } catch (error) { setSaid({ bad: error.message }); }
  };
  const row = (entry) => {
    const name = entry.name.replace(/\/$/, "");
    return html`
      <li key=${entry.name}><a href=${pageOf(under(path, name))}>
        <${Icon} name=${entry.kind} /><span>${name}</span><small>${bytes(entry.size_bytes)}</small><small>${entry.modified_ms ? ago(entry.modified_ms) : ""}</small></a></li>`;
  };
  return html`
    <section class=${over ? "card over" : "card"}>
      <header class="wrap"><${Trail} path=${path} /><div class="actions">
        ${mayChange && !isGranted && html`<${Rename} path=${path} report=${setSaid} />`}
        ${mayChange && html`<${DeleteFolder} path=${path} report=${setSaid} />`}
        ${path === "/" && mayWrite && ownFolders().map((folder) => html`<a class="quiet" href=${pageOf(folder)}>${folder}</a>`)}
        ${mayWrite && html`<label class="button"><${Icon} name="plus" />Upload<input class="unseen" type="file" multiple onChange=${(event) => { uploads.start([...event.target.files]); event.target.value = ""; }} /></label>`}</div></header>
      <${Filter} label="Part of the name" value=${text} set=${(typed) => { setText(typed); setPosition(null); }} />
      ${uploads.progress}
      <${Said} said=${said} />${problem && !isMissing && html`<p class="problem">${problem}</p>`}
      ${text && items?.length === 0 ? html`<${Empty} title=${`No name contains “${text}”`} />` : isMissing || items?.length === 0 ? html`<${Empty} title="Nothing here">${mayWrite && html`Drop files or folders here, or <${Command}>${shell("raftos fs put photo.jpg", under(path, ""))}<//>`}<//>` : html`<ul class="rows">${(items ?? []).map(row)}</ul>`}
      <${Pager} position=${position} next=${next} set=${setPosition} />
      ${mayWrite && html`<form class="say" onSubmit=${create}><input name="name" required placeholder="New folder" aria-label="The name of a new folder" /><button class="quiet">Create folder</button></form>`}
    </section>
    <${DeletedFiles} path=${path} />`;
}

function File({ path, stat, mayWrite }) {
  const [before, setBefore] = useState(null), [busy, setBusy] = useState(false);
  const { answer: log } = useAnswer("files/log", { path, before, limit: VERSIONS_PAGE + 1 }, "files."), { answer: where } = useAnswer("chunks/replicas", { path, consistency: null }, "files.");
  const [said, setSaid] = useState(null), name = path.split("/").at(-1);
  const uploads = useUploads(parentOf(path));
  const over = useDrop(mayWrite ? uploads.start : () => setSaid(readOnly(parentOf(path))));
  const fetchIt = (version) => async () => {
    setSaid({ ok: "Downloading …" });
    try {
      const fields = new URLSearchParams(version ? { version } : {});
      if (await hasLostQuorum()) fields.set("consistency", "stale");
      const answer = await fetch(`${contentUrl(path)}?${fields}`, { headers: credential() }).catch(noResponse);
      if (!answer.ok) throw new Error((await answer.json()).error.message);
      saveFile(await answer.blob(), name);
      setSaid(null);
    } catch (error) {
      setSaid({ bad: error.message });
    }
  };
  const act = (does, fields) => async () => {
    setBusy(true);
    try { await command(`files/${does}`, { path, expect_version: stat.version_id || stat.version, ...fields }); setSaid(null); if (does === "remove") location.hash = pageOf(parentOf(path)); } catch (error) { setSaid({ bad: error.code === "conflict" ? CHANGED : error.message }); }
    setBusy(false);
  };
  const versions = log?.items.slice(0, VERSIONS_PAGE) ?? [];
  const remove = () => confirm(`Delete ${path}? It can be restored only while its folder retains deleted files.`) && act("remove")();
  const facts = [["Size", bytes(stat.size_bytes)], ["Version", number(stat.version)], ["Written", since(stat.modified_ms)], ["Copies", where ? `on ${where.replicas.join(", ") || "no reachable member"}` : `${stat.copies} wanted`], ["SHA-256", html`<code>${stat.sha256}</code>`]];
  return html`
    <section class=${over ? "card over" : "card"}>
      <header class="wrap"><${Trail} path=${path} /><div class="actions">
        ${mayWrite && html`<${Rename} path=${path} report=${setSaid} />`}
        <button class="button" onClick=${fetchIt()}>Download</button></div></header>
      <dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
      <${Said} said=${said} />
      ${uploads.isUsed && html`<p class="hint">Dropped files go to <a href=${pageOf(parentOf(path))}>${parentOf(path)}</a>, under their own names.</p>${uploads.progress}`}
    </section>
    <${Origin} stat=${stat} />
    <${Preview} stat=${stat} />
    <section class="card"><header><h2>Versions</h2>${mayWrite && html`<button class="quiet danger" onClick=${remove}>Delete the file</button>`}</header>
      <ul class="rows">${versions.map((each) => html`
        <li key=${each.version} class="kept version"><span><b>Version ${each.version}:</b> ${each.deleted ? "deleted" : bytes(each.size_bytes)} ${each.author && `by ${each.author}`}</span><small>${ago(each.modified_ms)}</small>
          ${!each.deleted && html`<button class="quiet" onClick=${fetchIt(each.version)}>Download</button>`}
          ${!each.deleted && mayWrite && each.version !== stat.version && html`<button class="quiet" disabled=${busy} onClick=${act("copy", { to: path, version: each.version })}>Restore</button>`}</li>`)}</ul>
      <${Pager} position=${before} next=${log?.items.length > VERSIONS_PAGE && versions.at(-1).version} set=${setBefore} />
    </section>`;
}
