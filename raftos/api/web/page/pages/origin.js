// What a stored result was made from.

import { date, html, to, typed } from "../lib.js";
import { useAnswer } from "../live.js";
import { FileLink } from "./work-links.js";

/** The command is null for a caller who cannot see the owner's work, so that nothing of it gets a link. */
function maker({ kind, name, owner, task, command }) {
  const work = kind === "trigger" && command ? html`<a href=${to("triggers", name)}>${name}</a>` : name;
  return html`${kind} ${work} of ${owner}, task ${command ? html`<a href=${to("tasks", task)}>${task}</a>` : task}`;
}

function inputOf({ input, input_version: version }) {
  return input && html`<${FileLink} path=${input} />${version && ` (version ${version})`}`;
}

/** Shows nothing for a file that no job has stored. */
export function Origin({ stat }) {
  const fields = { path: stat.path, versions: JSON.stringify([stat.version]) };
  const origin = useAnswer("files/origins", fields, "files.").answer?.items[0];
  if (!origin) return null;
  const code = (text) => text && html`<code>${text}</code>`;
  const facts = [
    ["Made by", maker(origin)],
    ["Made", date(origin.time_ms)],
    ["Input", inputOf(origin)],
    ["Item", origin.input ? null : origin.item],
    ["Command", code(origin.command && typed(origin.command))],
    ["Script's SHA-256", code(origin.script_sha256)],
    ["Commit", code(origin.commit)],
  ].filter(([, fact]) => fact);
  return html`
    <section class="card" aria-label="Origin">
      <header><h2>Origin</h2></header>
      <dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
    </section>`;
}
