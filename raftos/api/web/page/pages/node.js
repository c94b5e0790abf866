// One node: what it carries, how far it is, what runs there, and what can be done about it.

import { drainText } from "./attention.js";
import { Command, Empty, Icon, Loading, amount, bytes, html, labels, number, percent, shell, to, useState } from "../lib.js";
import { command, may, status, useAnswer } from "../live.js";
import { Field, Form, useAction } from "../form.js";
import { Chart, Figure } from "../lanes.js";
import { Pager, Table } from "../table.js";
import { Lead, STATES } from "./overview.js";
import { Rows } from "./tasks.js";

const forecastText = (forecast) => `${percent(forecast.cpu_percent)} in ${forecast.horizon_s / 60} min; ${forecast.error_percent == null
  ? "error not measured yet"
  : `error ${forecast.error_percent} points, "no change" ${forecast.no_change_error_percent}; ${forecast.used ? "used" : "not used"} for placement`}`;

function levelOf({ state, drain, leaving, trouble }) {
  if (state !== "alive") return "bad";
  return drain || leaving || trouble ? "warn" : "ok";
}

export function Node({ rest: [name] }) {
  const [formFor, showFormFor] = useState(null);
  const now = status.value, node = now?.nodes.find((each) => each.name === name);
  if (!now) return html`<${Loading} />`;
  if (!node) return html`<section class="card"><${Empty} title=${`There is no node ${name ?? ""}`}><a href="#/nodes">All nodes</a><//></section>`;
  const late = node.applied_index == null ? null : now.commit_index - node.applied_index;
  const chart = (title, figure, write, most) => html`
    <div><h2>${title}<b><${Figure} key=${name} name=${name} figure=${figure} write=${write} /></b></h2><${Chart} write=${write} name=${name} figure=${figure} most=${most} /></div>`;
  const facts = [
    ["Endpoint", node.endpoint], ["Version", node.version], ["Applied", number(node.applied_index)],
    ["Synced", number(node.synced_index)], ["Id", node.id],
    ["CPU forecast", node.forecast && forecastText(node.forecast)],
    ["Disk", node.load?.disk_total_bytes && `${bytes(node.load.disk_free_bytes)} free of ${bytes(node.load.disk_total_bytes)}`],
    ...(node.tiers ? [["File tiers", `${bytes(node.tiers.hot_bytes)} hot, ${bytes(node.tiers.cold_bytes)} cold`]] : []),
  ];
  return html`
    <header class=${`verdict ${levelOf(node)}`}>
      <span class="lamp"></span>
      <div class="grow"><h1>${node.name}</h1><p>${STATES[node.state] || (node.role === "agent" ? "runs tasks" : `${node.role}, ${late ? `${number(late)} entries behind` : "up to date"}`)}</p>${node.drain && html`<p>It ${drainText(node.drain)}</p>`}${node.leaving && html`<p>It is being removed: ${node.leaving}.</p>`}</div>
      <${Lead} node=${node} /><${Drain} key=${name} name=${name} showForm=${() => showFormFor(name)} />
    </header>
    ${formFor === name && html`<${DrainForm} name=${name} close=${() => showFormFor(null)} />`}
    ${node.trouble && html`<div class="alarm"><${Icon} name="warn" /><p>${node.trouble}</p></div>`}
    ${now.alarms.filter((alarm) => alarm.node === name).map((alarm) => html`<div class="alarm"><${Icon} name="warn" /><p><strong>${alarm.alarm}</strong> ${alarm.message}</p></div>`)}
    <section class="card charts">
      ${chart("CPU", "cpu_percent", percent, 100)}
      ${chart("Memory", "memory_percent", percent, 100)}
      ${chart("Received", "received_bytes_per_s", (each) => `${bytes(each)}/s`)}
      ${chart("Sent", "sent_bytes_per_s", (each) => `${bytes(each)}/s`)}
    </section>
    <${Resources} name=${name} />
    <${Running} key=${name} name=${name} />
    <section class="card"><dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact || "–"}</dd></div>`)}</dl></section>
    <p class="hint">In a terminal: <${Command}>${shell("raftos node show", name)}<//></p>`;
}

function Resources({ name }) {
  const agent = useAnswer("agents/list", {}, "agents.").answer?.items.find((each) => each.name === name);
  const { answer } = useAnswer("tasks/reservations", { node: name }, "tasks.");
  if (!agent || !answer) return null;
  return html`
    <section class="card"><header><h2>Resources</h2></header>
      <${Table} items=${Object.keys(agent.capacity)} columns=${{
        Resource: (resource) => resource,
        Capacity: (resource) => amount(resource, agent.capacity[resource]),
        Reserved: (resource) => amount(resource, answer.running[resource] ?? 0),
        Queued: (resource) => amount(resource, answer.assigned[resource] ?? 0),
      }} />
      <dl class="facts"><div><dt>Labels</dt><dd>${labels({ node: name, ...agent.labels })}</dd></div></dl>
    </section>`;
}

function Running({ name }) {
  const [cursor, setCursor] = useState(null);
  const { answer } = useAnswer("tasks/list", { node: name, state: "running", cursor, limit: 50 }, "tasks.");
  if (!answer || !(answer.items.length || cursor)) return null;
  return html`<section class="card"><header><h2>Running tasks</h2><a class="quiet" href=${to("tasks")}>All tasks</a></header><${Rows} items=${answer.items} /><${Pager} position=${cursor} next=${answer.cursor} set=${setCursor} /></section>`;
}

/** Give it no more tasks, or some again. */
function Drain({ name, showForm }) {
  const { answer } = useAnswer("agents/list", {}, "agents.");
  const action = useAction();
  const agent = answer?.items.find((each) => each.name === name);
  if (!agent || !may("operator")) return null;
  const undrain = () => action.run(async () => { await command("agents/undrain", { name }); });
  return html`${action.message}
    <button class="quiet" onClick=${agent.draining ? undrain : showForm} title=${shell(`raftos node ${agent.draining ? "undrain" : "drain"}`, name)}>${agent.draining ? "Undrain" : "Drain"}</button>`;
}

/** It stays open until the member has accepted the reason. */
function DrainForm({ name, close }) {
  const action = useAction();
  const drain = async ({ reason }) => {
    await command("agents/drain", reason.trim() ? { name, reason } : { name });
    close();
  };
  return html`
    <${Form} title=${`Drain ${name}?`} button=${`Drain ${name}`} action=${action} submit=${drain}>
      <p>It gets no new tasks, and its service instances move to other nodes.</p>
      <${Field} label="Reason (optional)" name="reason" autofocus />
      ${action.message}
      <p><button type="button" class="quiet" onClick=${close}>Cancel</button></p>
    <//>`;
}
