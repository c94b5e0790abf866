// The answer to "is all well?", in words first; then who carries what; then what happened.

import { leaderChanges, merged, outages, unrecordedOutages, withoutRepeatedStates } from "../activity.js";
import { Command, Empty, Icon, Loading, ago, bytes, date, html, number, percent, shell, to, useInView, useState } from "../lib.js";
import { command, feed, history, isConfirmed, may, status, trouble, useAnswer } from "../live.js";
import { Figure, Lane, Pointer, Spark, processor, shares, span } from "../lanes.js";
import { Attention, alarmsOf } from "./attention.js";
import { TaskSummary } from "./tasks.js";

const FEW = 12; // More nodes have lower rows.

/** The cluster's state in words; null before the first status. */
export function verdict(now) {
  if (trouble.value) {
    return {
      level: "bad", title: "Cluster state unknown",
      text: `${trouble.value}. What this page shows may be out of date. Check the members with raftos status; the page reconnects automatically.`,
    };
  }
  if (!now) return null;
  const voters = now.nodes.filter((node) => node.role === "leader" || node.role === "follower");
  const up = voters.filter((node) => node.state === "alive"), majority = Math.floor(voters.length / 2) + 1, spare = up.length - majority;
  const silent = now.nodes.filter((node) => node.state !== "alive" && node.state !== "removed").map((node) => node.name);
  const names = silent.length > 3 ? `${silent.slice(0, 3).join(", ")} and ${silent.length - 3} more` : silent.join(", ");
  if (spare < 0) {
    return {
      level: "bad", title: "Read-only: no quorum",
      text: `${names} ${silent.length === 1 ? "does" : "do"} not respond to ${now.member ?? "this member"}. Writes wait until ${majority} of ${voters.length} members are back; nothing is lost.`,
    };
  }
  if (!now.leader) return { level: "bad", title: "Electing a leader", text: "Writes wait for a moment." };
  if (silent.length) {
    return {
      level: "warn", title: `${names} ${silent.length === 1 ? "is" : "are"} unresponsive; the cluster is available`,
      text: spare ? `${spare} more ${spare === 1 ? "member" : "members"} may fail.` : "No fault tolerance remains: restart or replace the failed members.",
    };
  }
  if (alarmsOf(now).length) return { level: "warn", title: "Attention needed", text: "The cluster is available, but has active alarms." };
  const drained = now.nodes.filter((node) => node.drain).length;
  if (drained) {
    const count = drained === now.nodes.length ? "Every node is" : drained === 1 ? "1 node is" : `${drained} nodes are`;
    return { level: "warn", title: `${count} drained`, text: "The cluster is available, but no task starts on a drained node." };
  }
  if (!isConfirmed.value) return { level: "warn", title: "Partly unknown", text: "The members are up, but the state of services and tasks is not confirmed." };
  const may_fail = spare === 0 ? "No fault tolerance: add members." : `Any ${spare === 1 ? "one" : spare} may fail without losing quorum.`;
  return { level: "ok", title: "Cluster healthy", text: `${up.length} of ${voters.length} members are up. ${may_fail}` };
}

export function Overview() {
  const now = status.value;
  const is = verdict(now);
  if (!is) return html`<${Loading} />`;
  const heading = html`<div class=${`verdict ${is.level}`} role="status"><span class="lamp"></span><div><h1>${is.title}</h1><p>${is.text}</p></div></div>`;
  if (!now) return heading;
  return html`
    ${heading}
    <${Attention} isHeadingOk=${is.level === "ok"} />
    <${TaskSummary} />
    <${Figures} />
    <${Nodes} nodes=${now.nodes} />
    <${Activity} />`;
}

function Figures() {
  const { times, commit_index: index, nodes } = history.value, lanes = Object.values(nodes);
  const entries = index.slice(1).map((value, at) => Math.max(0, ((value - index[at]) * 1000) / (times[at + 1] - times[at])));
  const mean = (figure) => times.map((_, at) => {
    const there = lanes.filter((lane) => lane.role[at] > 0);
    return there.reduce((sum, lane) => sum + lane[figure][at], 0) / (there.length || 1);
  });
  const tile = (label, values, write, most) => html`
    <section class="tile"><h2>${label}</h2><p class="figure">${trouble.value ? "–" : write(values.at(-1))}</p><${Spark} values=${values} most=${most} label=${`${label}, the last minutes`} /></section>`;
  return html`
    <div class="tiles">
      ${tile("Committed entries", entries, (value) => html`${value == null ? "–" : number(Math.round(value))}<small>/s</small>`)}
      ${tile("CPU", mean("cpu_percent"), percent, 100)}
      ${tile("Memory", mean("memory_percent"), percent, 100)}
      ${tile("Network", mean("received_bytes_per_s"), (value) => html`${bytes(value)}<small>/s</small>`)}
    </div>`;
}

export const STATES = { alive: "", unknown: "unknown", unreachable: "unreachable", down: "down", joining: "joining", removed: "removed" };
const roleOf = (node) => (node.role === "none" ? "" : node.role);

const { compare } = new Intl.Collator("en", { numeric: true });

/** Who needs somebody comes first; of many the leader is next. */
const ordered = (nodes) => [...nodes].sort((a, b) =>
  (a.state === "alive") - (b.state === "alive")
  || (nodes.length > FEW ? (b.role === "leader") - (a.role === "leader") : 0)
  || compare(a.name, b.name));

const rate = (value) => (value == null ? "–" : `${bytes(value)}/s`);

function Nodes({ nodes }) {
  const many = nodes.length > FEW;
  return html`
    <section class="card">
      <header class="wrap"><h2>Nodes</h2><p class="legend"><i class="led"></i>leader <i class="calm"></i>follower <i class="gone"></i>unreachable <i class="ran"></i>tasks</p></header>
      <div class=${many ? "lanes dense" : "lanes"}>
        <ul>${ordered(nodes).map((node) => html`<${Row} key=${node.id} node=${node} many=${many} />`)}</ul>
        <p class="axis"><span>${Math.round(span.value / 60_000)} min ago</span><span>now</span></p>
        <${Pointer} />
      </div>
    </section>`;
}

/** One node; of many, those out of view are a name alone. */
function Row({ node, many }) {
  const [box, isSeen] = useInView();
  const figure = (label, name, write) => html`
    <div><dt>${label}</dt><dd><${Figure} key=${name} name=${node.name} figure=${name} write=${write} /></dd></div>`;
  return html`
    <li ref=${box} class=${node.state}>
      <div class="who">
        <a href=${to("nodes", node.name)}>${node.name}</a>
        ${node.role === "leader" && node.state !== "unknown" && html`<span class="crown"><${Icon} name="crown" label="leader" /></span>`}
        <small>${STATES[node.state] || roleOf(node)}${node.leaving && ", leaving"}${!many && html`<${Lead} node=${node} />`}</small>
      </div>
      ${(isSeen || !many) && html`
        <${Lane} name=${node.name} />
        <dl>${figure(shares.value ? "Daemon CPU" : "CPU", processor.value, percent)}${figure("Memory", "memory_percent", percent)}${figure("Network", "received_bytes_per_s", rate)}</dl>`}
    </li>`;
}

export function Lead({ node }) {
  const [busy, setBusy] = useState(false), [problem, setProblem] = useState(null);
  if (!may("operator") || node.role !== "follower" || node.state !== "alive") return null;
  const go = async () => {
    setBusy(true);
    await command("leader/transfer", { target: node.name }).then(() => setProblem(null), (error) => setProblem(error.message));
    setBusy(false);
  };
  return html`<button class="quiet lead" disabled=${busy} onClick=${go} title=${shell("raftos leader transfer", node.name)}>${busy ? "…" : "Make leader"}</button>${problem && html` <span class="problem" role="alert">${problem}</span>`}`;
}

// What happened

const many = (event, one, more) => (event.count > 1 ? more(number(event.count)) : one);
const key = (event) => html`<a href=${to("keys", event.key)}>${event.key}</a>`;
const room = (event) => html`<a href=${to("chat", event.room)}>${event.room}</a>`;
const file = (path) => html`<a href=${to("files", ...path.split("/").filter(Boolean))}>${path}</a>`;
const taskNames = new Map(); // Those that were shown, for the filter.
function TaskName({ id }) {
  const name = useAnswer("tasks/show", { id }).answer?.name;
  if (name) taskNames.set(id, `${name} `);
  return name && `${name} `;
}
function TaskLink({ id }) {
  const [box, isSeen] = useInView(), [submission] = id.split(".");
  return html`<a ref=${box} href=${to("tasks", id)}>${isSeen && html`<${TaskName} key=${submission} id=${submission} />`}${id}</a>`;
}
const task = (event) => html`<${TaskLink} id=${event.tasks?.at(-1) ?? event.id} />`;
const object = (page, event) => html`<a href=${to(page, event.name)}>${event.name}</a>`;
const named = (event) => status.value?.nodes.find((node) => node.id === event.id)?.name ?? event.id;

const SENTENCES = {
  "kv.written": (event) => many(event, html`${key(event)} written, version ${event.version}`, (count) => html`${count} keys written, last ${key(event)}`),
  "kv.deleted": (event) => many(event, html`<b>${event.key}</b> ${event.expired ? "expired" : "deleted"}`, (count) => `${count} keys deleted`),
  "chat.posted": (event) => html`<b>${event.sender}</b> wrote in ${room(event)}`,
  "chat.edited": (event) => html`a message in ${room(event)} edited`,
  "chat.redacted": (event) => html`a message in ${room(event)} redacted`,
  "chat.created": (event) => html`room ${room(event)} opened`,
  "members.marked": (event) => html`<b>${named(event)}</b> ${event.state === "down" ? "went down" : "is back"}`,
  "members.silent": (event) => html`<b>${event.name}</b> ${event.state === "down" ? "stopped responding" : "responds again"}`,
  "leader.changed": (event) => html`<b>${event.name}</b> became the leader`,
  "kv.locked": (event) => many(event, html`lock <b>${event.name}</b> taken`, (count) => `${count} locks acquired`),
  "kv.unlocked": (event) => many(event, html`lock <b>${event.name}</b> ${event.expired ? "expired" : "released"}`, (count) => `${count} locks released`),
  "files.written": (event) => many(event, html`${file(event.path)} written, version ${event.version}`, (count) => html`${count} files written, last ${file(event.path)}`),
  "files.made": (event) => many(event, html`folder ${file(event.path)} made`, (count) => html`${count} folders created, last ${file(event.path)}`),
  "files.moved": (event) => many(event, html`<b>${event.path}</b> moved to ${file(event.to)}`, (count) => html`${count} files moved, last to ${file(event.to)}`),
  "files.removed": (event) => many(event, html`<b>${event.path}</b> deleted`, (count) => html`${count} files deleted, last <b>${event.path}</b>`),
  "quota.changed": (event) => html`quota <b>${event.name}</b> set to ${number(event.most)}`,
  "members.removed": (event) => html`<b>${event.name}</b> was removed`,
  "members.registered": (event) => html`<b>${event.name}</b> ${event.is_restart ? "restarted" : "joined"}`,
  "agents.registered": (event) => html`<b>${event.name}</b> runs tasks`,
  "agents.marked": (event) => html`<b>${event.name}</b> ${event.state === "alive" ? "is back" : "went down"}`,
  "agents.drained": (event) => html`<b>${event.name}</b> was ${event.draining ? "drained" : "undrained"}${event.by && ` by ${event.by}`}${event.reason && `: ${event.reason}`}`,
  "agents.forgotten": (event) => html`agent <b>${event.name}</b> was removed`,
  "secrets.written": (event) => html`secret <b>${event.name}</b> written`,
  "secrets.removed": (event) => html`secret <b>${event.name}</b> deleted`,
  "triggers.changed": (event) => html`trigger ${object("triggers", event)} fired, changed or was removed`,
  "sessions.extended": (event) => html`session ${task(event)} extended`,
  "chat.archived": (event) => html`room ${room(event)} archived`,
  "chat.reopened": (event) => html`room ${room(event)} reopened`,
  "chat.changed": (event) => html`retention of ${room(event)} changed`,
  "chat.trimmed": (event) => html`old messages in ${room(event)} expired`,
  "chat.deleted": (event) => html`room <b>${event.room}</b> deleted`,
  "ledger.changed": (event) => html`account ${object("accounts", event)} changed`,
  "usage.budget_changed": (event) => html`account <b>${event.account}</b> ${event.exhausted ? "has no funds left" : "has funds again"}`,
  "replicated.appended": (event) => html`object <b>${event.name}</b> changed`,
  "replicated.sealed": (event) => html`object <b>${event.name}</b> sealed`,
  "replicated.reset": (event) => html`object <b>${event.name}</b> created, rewound or deleted`,
  "cluster.resumed": (event) => `a ${event.name} continued from revision ${event.after}`,
  "tasks.submitted": (event) => many(event, html`task ${task(event)} submitted`, (count) => html`${count} submissions of tasks, last ${task(event)}`),
  "tasks.assigned": (event) => many(event, html`task ${task(event)} goes to <b>${event.node}</b>`, (count) => html`${count} tasks placed, last ${task(event)} on <b>${event.node}</b>`),
  "tasks.started": (event) => many(event, html`task ${task(event)} runs on <b>${event.node}</b>`, (count) => html`${count} tasks started, last ${task(event)}`),
  "tasks.stopping": (event) => many(event, html`task ${task(event)} is stopping`, (count) => html`${count} tasks are stopping, last ${task(event)}`),
  "tasks.released": (event) => many(event, html`task ${task(event)} is ready`, (count) => html`${count} tasks are ready, last ${task(event)}`),
  "tasks.ended": (event) => many(event, html`task ${task(event)} ${event.state}`, (count) => html`${count} tasks ${event.state}, last ${task(event)}`),
  "tasks.returned": (event) => many(event, html`task ${task(event)} is pending again: ${event.why.replaceAll("_", " ")}`, (count) => `${count} tasks are pending again`),
  "services.changed": (event) => many(event, html`service ${object("services", event)} changed`, (count) => html`service ${object("services", event)} changed ${count} times`),
  "cluster.enabled": (event) => `feature level ${event.level} enabled`,
};
const ICONS = { kv: "keys", chat: "chat", leader: "crown", members: "nodes", agents: "nodes", tasks: "tasks", files: "files", services: "services", triggers: "triggers", secrets: "secrets" };

const sentenceOf = (event) => SENTENCES[event.type]?.(event) ?? `${event.type.replace(".", ": ").replaceAll("_", " ")} ${event.name ?? ""}`;

function plainText(part) {
  if (Array.isArray(part)) return part.map(plainText).join("");
  if (part?.type === TaskLink) return `${taskNames.get(part.props.id.split(".")[0]) ?? ""}${part.props.id}`;
  return part?.props ? plainText(part.props.children) : String(part ?? "");
}

/** The text of an event's line. */
export const textOf = (event) => plainText(sentenceOf(event));

export const Line = ({ event }) => html`
  <li class=${event.state === "down" || event.state === "failed" ? "bad" : ""}>
    <${Icon} name=${ICONS[event.type.split(".")[0]] ?? "events"} />
    <span>${sentenceOf(event)}</span>
    <time title=${date(event.time_ms)}>${ago(event.time_ms)}</time>
  </li>`;

function Activity() {
  const { nodes } = status.value;
  const observed = [...leaderChanges(history.value), ...unrecordedOutages(outages(history.value), feed.value, nodes)];
  const lines = merged(withoutRepeatedStates(feed.value, nodes), observed).slice(-10).reverse();
  return html`
    <section class="card">
      <header><h2>Activity</h2><a class="quiet" href="#/events">All events</a></header>
      ${lines.length ? html`<ol class="feed">${lines.map((event) => html`<${Line} event=${event} />`)}</ol>`
        : html`<${Empty} title="No events yet">Write the first key: <${Command}>raftos kv put greeting hello<//><//>`}
    </section>`;
}
