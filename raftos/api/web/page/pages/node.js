// One node: what it carries, how far it is, what runs there, and what can be done about it.

import { Command, Empty, Icon, Loading, bytes, html, number, percent, to, useState } from "../lib.js";
import { command, may, status, useAnswer } from "../live.js";
import { Figure, Lane } from "../lanes.js";
import { Lead, STATES } from "./overview.js";
import { Rows } from "./tasks.js";

export function Node({ rest: [name] }) {
  const now = status.value, node = now?.nodes.find((each) => each.name === name);
  if (!now) return html`<${Loading} />`;
  if (!node) return html`<section class="card"><${Empty} title=${`There is no node ${name ?? ""}`}><a href="#/overview">All nodes</a><//></section>`;
  const late = node.applied_index == null ? null : now.commit_index - node.applied_index;
  const chart = (title, figure, write, most) => html`
    <div><h2>${title}<b><${Figure} name=${name} figure=${figure} write=${write} /></b></h2><${Lane} tall name=${name} figure=${figure} most=${most} /></div>`;
  const facts = [
    ["Endpoint", node.endpoint], ["Version", node.version], ["Applied", number(node.applied_index)],
    ["On disk", number(node.synced_index)], ["Id", node.id],
  ];
  return html`
    <header class=${`verdict ${node.state === "alive" ? "ok" : "bad"}`}>
      <span class="lamp"></span>
      <div><h1>${node.name}</h1><p>${STATES[node.state] || (node.role === "agent" ? "runs tasks" : `${node.role}, ${late ? `${number(late)} entries behind` : "up to date"}`)}</p></div>
      <span class="grow"></span><${Lead} node=${node} /><${Drain} name=${name} />
    </header>
    ${node.trouble && html`<div class="alarm"><${Icon} name="warn" /><p>${node.trouble}</p></div>`}
    <section class="card charts">
      ${chart("CPU", "cpu_percent", percent, 100)}
      ${chart("Memory", "memory_percent", percent, 100)}
      ${chart("Received", "received_bytes_per_s", (each) => `${bytes(each)}/s`)}
      ${chart("Sent", "sent_bytes_per_s", (each) => `${bytes(each)}/s`)}
    </section>
    <${Running} name=${name} />
    <section class="card"><dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact || "–"}</dd></div>`)}</dl></section>
    <p class="hint">In a terminal: <${Command}>raftos node show ${node.name}<//></p>`;
}

function Running({ name }) {
  const { answer } = useAnswer("tasks/list", { node: name, state: "running", limit: 50 }, "tasks.");
  if (!answer?.items.length) return null;
  return html`<section class="card"><header><h2>Running tasks</h2><a class="quiet" href=${to("tasks")}>All tasks</a></header><${Rows} items=${answer.items} /></section>`;
}

/** Give it no more tasks, or some again. */
function Drain({ name }) {
  const { answer } = useAnswer("agents/list", {}, "agents."), [problem, setProblem] = useState("");
  const agent = answer?.items.find((each) => each.name === name);
  if (!agent || !may("operator")) return null;
  const go = async () => {
    try { await command(agent.draining ? "agents/undrain" : "agents/drain", { name }); setProblem(""); } catch (error) { setProblem(error.message); }
  };
  return html`${problem && html`<span class="problem">${problem}</span>`}
    <button class="quiet" onClick=${go} title=${`raftos node ${agent.draining ? "undrain" : "drain"} ${name}`}>${agent.draining ? "Undrain" : "Drain"}</button>`;
}
