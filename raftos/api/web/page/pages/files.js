// Files: a folder's entries, put there by dragging, fetched by a click, with their versions and where the copies are.

import { Command, Empty, Icon, Loading, Said, ago, bytes, html, number, saveFile, shell, since, to, useEffect, useState, useVisitState } from "../lib.js";
import { command, credential, hasLostQuorum, may, me, noResponse, useAnswer } from "../live.js";
import { Filter, Pager } from "../table.js";
import { DeletedFiles } from "./deleted-files.js";
import { DeleteFolder, RenameFile } from "./file-actions.js";
import { contentUrl, pageOf, parentOf, under } from "./file-paths.js";
import { Preview } from "./file-preview.js";
import { useUploads } from "./upload-progress.js";
import { droppedSources } from "./upload.js";

const PAGE = 500, VERSIONS_PAGE = 50;
/** It does not exist until the first upload. */
const home = () => `/home/${me.value?.name}`;

export function Files({ rest }) {
  const path = `/${rest.filter(Boolean).join("/")}`;
  return html`<${Place} key=${path} path=${path} />`;
}

function Place({ path }) {
  const { answer: stat, problem } = useAnswer("files/stat", { path }, "files.");
  if (path === home() && stat?.kind !== "file") return html`<${Folder} path=${path} />`;
  if (path !== "/" && problem && !stat) return html`<section class="card"><${Trail} path=${path} /><p class="problem">${problem}</p></section><${DeletedFiles} path=${path} />`;
  if (path !== "/" && !stat) return html`<${Loading} />`;
  return stat?.kind === "file" ? html`<${File} path=${path} stat=${stat} />` : html`<${Folder} path=${path} />`;
}

const Trail = ({ path }) => {
  const parts = path.split("/").filter(Boolean);
  return html`
    <h1 class="trail">${parts.length ? html`<a href="#/files">Files</a>` : "Files"}${parts.map((part, at) => html` <span>/</span> ${at === parts.length - 1 ? part : html`<a href=${to("files", ...parts.slice(0, at + 1))}>${part}</a>`}`)}</h1>`;
};

/** A name that sorts after all that come before `start`, and before all that begin with it. */
const justBefore = (start) => start.replace(/.$/su, (last) => `${String.fromCodePoint(Math.max(1, last.codePointAt(0) - 1))}\u{10FFFF}`);

function Folder({ path }) {
  const [position, setPosition] = useVisitState("position", null), [start, setStart] = useVisitState("start", ""), after = position ?? justBefore(start);
  const { answer, problem, isMissing } = useAnswer("files/list", { path, after, limit: PAGE }, "files."), [over, setOver] = useState(false), [said, setSaid] = useState(null);
  const items = answer?.items.filter((entry) => entry.name.startsWith(start));
  const next = answer?.next?.startsWith(start) ? answer.next : null;
  const uploads = useUploads(path);
  useEffect(() => {
    const handlers = Object.entries({
      dragover: (event) => setOver(event.dataTransfer.types.includes("Files")),
      dragleave: () => setOver(false),
      drop: (event) => {
        setOver(false);
        if (may("user")) uploads.start(droppedSources(event));
      },
    });
    for (const [type, handler] of handlers) addEventListener(type, handler);
    return () => handlers.forEach(([type, handler]) => removeEventListener(type, handler));
  }, []);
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
        ${path !== "/" && !isMissing && may("user") && html`<${DeleteFolder} path=${path} report=${setSaid} />`}
        ${path === "/" && may("user") && html`<a class="quiet" href=${to("files", "home", me.value.name)}>${home()}</a>`}
        ${may("user") && html`<label class="button"><${Icon} name="plus" />Upload<input class="unseen" type="file" multiple onChange=${(event) => { uploads.start([...event.target.files]); event.target.value = ""; }} /></label>`}</div></header>
      <${Filter} label="Start of the name" value=${start} set=${(text) => { setStart(text); setPosition(null); }} />
      ${uploads.progress}
      <${Said} said=${said} />${problem && !isMissing && html`<p class="problem">${problem}</p>`}
      ${start && items?.length === 0 ? html`<${Empty} title=${`No name begins with “${start}”`} />` : isMissing || items?.length === 0 ? html`<${Empty} title="Nothing here">Drop files or folders here, or <${Command}>${shell("raftos fs put photo.jpg", under(path, ""))}<//><//>` : html`<ul class="rows">${(items ?? []).map(row)}</ul>`}
      <${Pager} position=${position} next=${next} set=${setPosition} />
      ${may("user") && html`<form class="say" onSubmit=${create}><input name="name" required placeholder="New folder" aria-label="The name of a new folder" /><button class="quiet">Create folder</button></form>`}
    </section>
    <${DeletedFiles} path=${path} />`;
}

function File({ path, stat }) {
  const [before, setBefore] = useState(null), [busy, setBusy] = useState(false);
  const { answer: log } = useAnswer("files/log", { path, before, limit: VERSIONS_PAGE + 1 }, "files."), { answer: where } = useAnswer("chunks/replicas", { path, consistency: null }, "files.");
  const [said, setSaid] = useState(null), name = path.split("/").at(-1);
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
    try { await command(`files/${does}`, { path, ...fields }); setSaid(null); if (does === "remove") location.hash = pageOf(parentOf(path)); } catch (error) { setSaid({ bad: error.message }); }
    setBusy(false);
  };
  const versions = log?.items.slice(0, VERSIONS_PAGE) ?? [];
  const remove = () => confirm(`Delete ${path}? It can be restored only while its folder retains deleted files.`) && act("remove", { expect_version: stat.version_id || stat.version })();
  const facts = [["Size", bytes(stat.size_bytes)], ["Version", number(stat.version)], ["Written", since(stat.modified_ms)], ["Copies", where ? `on ${where.replicas.join(", ") || "no reachable member"}` : `${stat.copies} wanted`], ["SHA-256", html`<code>${stat.sha256}</code>`]];
  return html`
    <section class="card">
      <header class="wrap"><${Trail} path=${path} /><div class="actions">
        ${may("user") && html`<${RenameFile} path=${path} report=${setSaid} />`}
        <button class="button" onClick=${fetchIt()}>Download</button></div></header>
      <dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
      <${Said} said=${said} />
    </section>
    <${Preview} stat=${stat} />
    <section class="card"><header><h2>Versions</h2>${may("user") && html`<button class="quiet danger" onClick=${remove}>Delete the file</button>`}</header>
      <ul class="rows">${versions.map((each) => html`
        <li key=${each.version} class="kept version"><span><b>Version ${each.version}:</b> ${each.deleted ? "deleted" : bytes(each.size_bytes)} ${each.author && `by ${each.author}`}</span><small>${ago(each.modified_ms)}</small>
          ${!each.deleted && html`<button class="quiet" onClick=${fetchIt(each.version)}>Download</button>`}
          ${!each.deleted && may("user") && each.version !== stat.version && html`<button class="quiet" disabled=${busy} onClick=${act("restore", { version: each.version })}>Restore</button>`}</li>`)}</ul>
      <${Pager} position=${before} next=${log?.items.length > VERSIONS_PAGE && versions.at(-1).version} set=${setBefore} />
    </section>`;
}
