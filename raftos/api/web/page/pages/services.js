// Services: instances, health, definition, rollout progress and scaling.

import { Back, Command, Empty, Said, Split, amount, bytes, clock, html, percent, shell, to, typed, useState } from "../lib.js";
import { command, isConfirmed, may, useAnswer } from "../live.js";
import { LogOfTasks } from "../log.js";
import { Table } from "../table.js";
import { Unconfirmed, useLostInstances } from "./unconfirmed.js";

const MARKS = {
  healthy: "succeeded", updating: "running", starting: "running", stopping: "running", stopped: "cancelled",
  degraded: "failed", suspended: "failed", unhealthy: "failed", unreachable: "failed",
};
const Mark = ({ state }) => isConfirmed.value && html`<i class=${`state ${MARKS[state] ?? ""}`}></i>`;
const confirmed = (text) => (isConfirmed.value ? text : "unknown");
const endpoint = ({ address, port }) => (!port ? address : address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`);
const words = (name) => name.replaceAll("_", " ");
// A node that goes down changes the health of its instances without an event of their service.
const TOPICS = ["services.", "agents."];
const STATS_MS = 4000;

function valueText(field, value) {
  if (value == null) return "unset";
  if (field.startsWith("needs.")) return amount(field.slice("needs.".length), value);
  if (field === "routes") return value.map(({ host, path }) => host + path).join(", ");
  return Array.isArray(value) ? typed(value) : String(value);
}

function summaryOf({ state, healthy, desired, total }, lost) {
  if (state === "stopped" && lost.length) return "stopped, may still run";
  if (["stopping", "removing"].includes(state)) return `${state}, ${total} left`;
  return `${state}, ${healthy}/${desired}`;
}

export function Services({ rest: [chosen] }) {
  const { answer, problem } = useAnswer("services/list", {}, TOPICS), lost = useLostInstances();
  const lostOf = (name) => lost.filter((task) => task.name === name);
  const list = html`
    <section class="card list">
      <header><h1>Services</h1></header>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && !answer.items.length && html`<${Empty} title="No services yet"><${Command}>raftos service run --help<//><//>`}
      <ul class="rows">${answer?.items.map((each) => html`
        <li key=${each.name}><a href=${to("services", each.name)} aria-current=${chosen === each.name}>
          <span><${Mark} state=${each.state} /> <b>${each.name}</b></span><small>${confirmed(summaryOf(each, lostOf(each.name)))}</small></a></li>`)}</ul>
    </section>`;
  const pane = html`<section class="card pane">${chosen ? html`<${Service} key=${chosen} name=${chosen} lost=${lostOf(chosen)} />` : html`<${Empty} title="Choose a service" />`}</section>`;
  return html`<${Split} chosen=${Boolean(chosen)} list=${list} pane=${pane} />`;
}

function Service({ name, lost }) {
  const { answer: service, problem } = useAnswer("services/show", { name }, TOPICS), [said, say] = useState();
  const [showsDefinition, showDefinition] = useState(false);
  // The service's own state shows the progress. A message would outlast it.
  const send = async (verb, fields) => {
    say();
    try {
      await command(`services/${verb}`, { name, ...fields });
      showDefinition(false);
    } catch (error) {
      say({ bad: error.message });
    }
  };
  const scale = (event) => {
    event.preventDefault();
    const replicas = event.target.replicas.valueAsNumber;
    if (replicas < service.desired && !confirm(`Scale ${name} down from ${service.desired} to ${replicas}?`)) return;
    send("scale", { replicas });
  };
  const rollBack = () => confirm(`Roll ${name} back to its last healthy version?`) && send("rollback");
  const restart = () => {
    if (service.settings.mode === "replicas" && service.settings.replicas === 0) say({ bad: `${name} has 0 replicas, so a restart would start nothing. Scale it up instead.` });
    else if (confirm(`Replace all instances of ${name}?`)) send("restart");
  };
  const stop = () => confirm(`Stop all instances of ${name}?`) && send("stop");
  const mayChange = service && !problem && may("user");
  return html`
    <header><${Back} page="services" /><h2>${name}</h2><span class="grow"></span>
      ${service?.versions.length > 0 && html`<button class="quiet" onClick=${() => showDefinition(!showsDefinition)}>${showsDefinition ? "Instances" : "Definition"}</button>`}</header>
    <${Unconfirmed} tasks=${lost} />
    ${problem ? html`<p class="problem">${problem}</p>` : service && html`<${showsDefinition ? Definition : Details} service=${service} lost=${lost} />`}
    <${Said} said=${said} />
    <footer>
      ${mayChange && service.settings.mode === "replicas" && html`
        <form class="scale" onSubmit=${scale}>
          <input name="replicas" aria-label="Replicas" type="number" min="0" required placeholder=${service.desired} /><button class="button">Scale</button>
        </form>`}
      ${mayChange && service.versions.length > 1 && html`<button class="quiet" onClick=${rollBack}>Roll back</button>`}
      ${mayChange && service.versions.length > 0 && html`<button class="quiet" onClick=${restart}>Restart</button>`}
      ${mayChange && service.versions.length > 0 && !["stopping", "stopped"].includes(service.state) && html`<button class="quiet" onClick=${stop}>Stop</button>`}
      <span class="grow"></span><${Command}>${shell(`raftos service ${showsDefinition ? "export" : "show"}`, name)}<//>
    </footer>`;
}

function Definition({ service }) {
  const { answer, problem } = useAnswer("services/history", { name: service.name, consistency: null }, "services.");
  const fieldColumns = { Field: ([field]) => field, Value: (entry) => html`<code>${valueText(...entry)}</code>` };
  const changeLine = ({ field, old, new: next }) => html`<p><code>${field}: ${valueText(field, old)} → ${valueText(field, next)}</code></p>`;
  const versionColumns = {
    Version: ({ version }) => (version === service.version ? `${version} (current)` : version),
    Command: ({ command }) => html`<code>${typed(command)}</code>`,
    Changes: ({ version }) => answer?.items.find((each) => each.previous && each.version === version)?.changes.map(changeLine),
  };
  return html`
    <div class="scroll grow" tabindex="0">
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && html`<${Table} caption="Definition" columns=${fieldColumns} items=${Object.entries(answer.definition)} />`}
      <${Table} caption="Versions" columns=${versionColumns} items=${service.versions} />
    </div>`;
}

function Details({ service, lost }) {
  const stats = useAnswer("services/stats", { name: service.name, consistency: null }, null, Math.floor(clock.value / STATS_MS));
  const used = new Map(stats.problem ? [] : stats.answer?.items.map((each) => [each.id, each]));
  const { rollout, failure, settings: { autoscale, mode, routes } } = service;
  const facts = {
    State: confirmed(service.state === "stopped" && lost.length ? "stopped, not confirmed" : service.state),
    Healthy: confirmed(`${service.healthy} of ${service.desired}`),
    Scaling: autoscale ? `${autoscale.min} to ${autoscale.max}, at ${autoscale.cpu_percent}% CPU` : mode === "replicas" ? "manual" : words(mode),
    Owner: service.owner,
    Routes: routes.map(({ host, path }) => host + path).join(", ") || "none",
    Volumes: Object.keys(service.versions.find((each) => each.version === service.version)?.volumes ?? {}).join(", ") || "none",
  };
  const instanceColumns = {
    Instance: (each) => (each.node ? html`<a href=${to("tasks", each.id)}>${each.id}</a>` : "external"),
    Node: (each) => each.node && html`<a href=${to("nodes", each.node)}>${each.node}</a>`,
    Address: (each) => endpoint(each) + (each.tls ? " (TLS)" : ""),
    Version: (each) => each.version,
    CPU: ({ id }) => percent(used.get(id)?.cpu_percent),
    Memory: ({ id }) => bytes(used.get(id)?.memory_bytes),
    State: (each) => html`<${Mark} state=${each.state} /> ${confirmed(each.state + (each.detail && `: ${each.detail}`))}`,
  };
  const logs = new Map([
    ...(failure && service.state !== "healthy" ? [[failure.task, `Output of ${failure.task}, the last failure`]] : []),
    ...service.instances.filter((each) => each.node).map((each) => [each.id, `Output of ${each.id} on ${each.node}`]),
    ...service.previous.toReversed().map((id) => [id, `Output of ${id}, which ${lost.some((task) => task.id === id) ? "may still run" : "has ended"}`]),
  ]);
  return html`
    <div class="scroll grow service" tabindex="0">
      <dl class="facts">${Object.entries(facts).map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
      ${service.state === "updating" && html`
        <p>Rolling out version ${service.version}: ${service.updated} of ${service.desired}
          <progress aria-label="Rollout" value=${service.updated} max=${service.desired || 1} /></p>`}
      ${rollout.reason && html`<p class="problem">Version ${rollout.version} ${words(rollout.state)}: ${rollout.reason}</p>`}
      ${failure && html`<p class="hint">Last failure, ${failure.count} in a row: ${failure.reason}. <a href=${to("tasks", failure.task)}><u>Output</u></a></p>`}
      ${service.outdated_secrets?.length > 0 && html`<p class="hint">Changed since an instance started: ${service.outdated_secrets.join(", ")}. Restart the service to use the new secrets.</p>`}
      ${isConfirmed.value && service.state === "stopped" && service.settings.replicas > 0 && html`<p class="hint">Restart starts it again.</p>`}
      ${service.state === "stopped" && service.before_task && html`<p class="hint">Its --before command continues, as task <a href=${to("tasks", service.before_task)}>${service.before_task}</a>.</p>`}
      ${service.waits_for && html`<p class="hint">Waiting for: ${service.waits_for}</p>`}
      ${service.instances.length > 0 && html`<${Table} caption="Instances" columns=${instanceColumns} items=${service.instances} />`}
      <${LogOfTasks} label="Instance" tasks=${logs} />
    </div>`;
}
