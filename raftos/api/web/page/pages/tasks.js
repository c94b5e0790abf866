// Tasks: what runs where, why something waits, and its output as it comes.

import { Select } from "../form.js";
import { Back, Command, Empty, Icon, Said, Split, ago, amount, bytes, html, labels, lasted, number, ownCommand, shell, signal, since, to, typed, useEffect, useFilter, useRef, useState, useVisitState } from "../lib.js";
import { command, status, useAnswer } from "../live.js";
import { Log } from "../log.js";
import { Pager, Table } from "../table.js";
import { pageOf, under } from "./file-paths.js";
import { itemsFact, useResults } from "./item-results.js";
import { Resubmit, Submit } from "./submit.js";
import { Unconfirmed, useLostInstances } from "./unconfirmed.js";
import { FileLink, inputPath, placeFacts } from "./work-links.js";
import { mayRunAs, mayStop, useMaySubmit } from "./work-rights.js";

const STATES = ["running", "pending", "assigned", "failed", "succeeded", "cancelled"];
const KINDS = ["task", "job", "step", "service", "trigger", "session"];
const OPEN = new Set(["pending", "assigned", "running"]);
const PAGE = 100, MOST = 500, MAX_FILES = 100, TYPING_MS = 150, PHONE_WIDTH = 760;

const stateFilter = signal("");

function detailOf(task) {
  const counts = task.states && Object.entries(task.states).map(([state, count]) => `${number(count)} ${state}`).join(", ");
  return [counts, task.waits_for ? `waits for ${task.waits_for}` : task.reason].filter(Boolean).join("; ");
}

function Row({ task, chosen }) {
  const detail = detailOf(task);
  return html`
    <li><a href=${to("tasks", task.id)} aria-current=${chosen === task.id}>
      <${State} state=${task.state} /><span><b>${task.item ?? task.name}</b> <small>${task.kind} ${task.id}</small>
        <small class="line">${ownCommand(task.command)}</small>${detail && html`<small class="parts">${detail}</small>`}</span>
      <small>${task.node ?? ""} ${ago(task.since_ms)}</small></a></li>`;
}

const isOpen = (task) => OPEN.has(task.state);

/** For example, "service, 1 instance, 3 ended". */
function countInstances(tasks) {
  const open = tasks.filter(isOpen).length;
  const ended = tasks.length - open;
  const instances = `${open} ${open === 1 ? "instance" : "instances"}`;
  return ["service", open && instances, ended && `${ended} ended`].filter(Boolean).join(", ");
}

/** Each row is a task, or the instances of a service. */
const COLUMNS = {
  Name: ([task]) => html`<a href=${to("tasks", task.id)}><b>${task.name}</b></a>`,
  Task: ([task, ...others]) => (others.length ? countInstances([task, ...others]) : `${task.kind} ${task.id}`),
  State: ([task]) => html`<span class="count"><i class=${`state ${task.state}`}></i>${task.state}</span> <small>${detailOf(task)}</small>`,
  Command: ([task]) => html`<code>${ownCommand(task.command)}</code>`,
  Owner: ([task]) => task.owner,
  Node: (tasks) => [...new Set((tasks.some(isOpen) ? tasks.filter(isOpen) : tasks).map((task) => task.node))].filter(Boolean).join(", ") || null,
  Since: ([task]) => html`<time>${ago(task.since_ms)}</time>`,
};

/** Tasks as a list of links, or as a table. A service's instances are grouped under its name. */
export function Rows({ items, chosen, isTable }) {
  const groups = new Map();
  for (const task of items) {
    const key = task.kind === "service" ? `service ${task.name}` : task.id;
    groups.set(key, [...groups.get(key) ?? [], task]);
  }
  for (const tasks of groups.values()) tasks.sort((a, b) => isOpen(b) - isOpen(a)); // The first gives the group's state.
  if (isTable) return html`<${Table} columns=${COLUMNS} items=${[...groups.values()]} />`;
  const rows = (tasks) => tasks.map((task) => html`<${Row} key=${task.id} task=${task} chosen=${chosen} />`);
  return html`
    <ul class="rows tasks">${[...groups].map(([key, tasks]) => (tasks[0].kind !== "service" ? rows(tasks) : html`
      <li key=${key}><details open=${groups.size === 1 || undefined}>
        <summary><${State} state=${tasks[0].state} /> <b>${tasks[0].name}</b> <small>${countInstances(tasks)}</small></summary>
        <ul class="rows">${rows(tasks)}</ul></details></li>`))}</ul>`;
}

const State = ({ state }) => html`<i class=${`state ${state}`} title=${state}><span class="unseen">${state}</span></i>`;

/** Task counts, for the overview. */
export function TaskSummary() {
  const { answer, problem } = useAnswer("tasks/summary", {}, "tasks.");
  return html`
    <section class="card" aria-label="Task summary">
      <header class="wrap"><h2>Tasks</h2><p>${answer && STATES.filter((state) => answer.states[state] || !["assigned", "cancelled"].includes(state)).map((state) => html`
        <a class="count" href="#/tasks" onClick=${() => { stateFilter.value = state; }}><i class=${`state ${answer.states[state] ? state : ""}`}></i>${number(answer.states[state])} ${state}</a>`)}</p></header>
      ${problem && html`<p class="problem">${problem}</p>`}
    </section>`;
}

export function Tasks({ rest: [chosen, action] }) {
  const [state, setState] = useFilter("state", stateFilter.value), fields = Object.fromEntries(["search", "kind", "name", "owner"].map((field) => [field, useFilter(field)]));
  const filters = Object.fromEntries(Object.entries(fields).map(([field, [value]]) => [field, value])), [cursors, setCursors] = useState([]), typing = useRef({});
  const { answer, problem } = useAnswer("tasks/submissions", { state, ...filters, limit: PAGE, cursor: cursors.at(-1) }, ["tasks.", "poll"]);
  const maySubmit = useMaySubmit();
  useEffect(() => () => { stateFilter.value = ""; }, []);
  const filter = (field) => (value) => { fields[field][1](value); setCursors([]); };
  const typedFilter = (field) => ({ target }) => {
    clearTimeout(typing.current[field]);
    typing.current[field] = setTimeout(() => filter(field)(target.value.trim()), TYPING_MS);
  };
  const choices = (all, values) => [["", all], ...values.map((each) => [each, each])];
  const search = Object.values(filters).filter(Boolean).join(", ");
  const list = html`
    <section class="card list">
      <header class="wrap"><h1>Tasks</h1>${maySubmit && html`<a class="button" href="#/tasks/"><${Icon} name="plus" />Run</a>`}</header>
      <label class="find"><${Icon} name="search" /><input id="find" type="search" placeholder="Any text …" aria-label="Filter tasks" defaultValue=${filters.search} onInput=${typedFilter("search")} /></label>
      <div class="filters">
        <${Select} label="Filter by state" value=${state} set=${(value) => { setState(value); setCursors([]); }} options=${choices("Any state", STATES)} />
        <${Select} label="Filter by kind" value=${filters.kind ?? ""} set=${filter("kind")} options=${choices("Any kind", KINDS)} />
        <input type="search" placeholder="Exact name" aria-label="Filter by name" defaultValue=${filters.name} onInput=${typedFilter("name")} />
        <input type="search" placeholder="Owner" aria-label="Filter by owner" defaultValue=${filters.owner} onInput=${typedFilter("owner")} />
      </div>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && !answer.items.length ? html`
        <${Empty} title=${search ? `No match for “${search}”${answer.cursor || cursors.length ? " on this page" : ""}` : state ? `No ${state} tasks` : "No tasks yet"}>${!state && !search && html`Submit a task: <${Command}>raftos task submit -- python3 train.py<//>`}<//>`
        : html`<${Rows} items=${answer?.items ?? []} chosen=${chosen} isTable=${chosen === undefined && innerWidth > PHONE_WIDTH} />`}
      ${cursors.length > 0 && html`<button class="quiet wide" onClick=${() => setCursors(cursors.slice(0, -1))}>Newer tasks</button>`}
      ${answer?.cursor && html`<button class="quiet wide" onClick=${() => setCursors([...cursors, answer.cursor])}>Older tasks</button>`}
    </section>`;
  const pane = chosen === undefined ? null
    : chosen === "" ? html`<${Submit} />` : action === "copy" ? html`<${Resubmit} key=${chosen} id=${chosen} />` : html`<${Task} key=${chosen} id=${chosen} maySubmit=${maySubmit} />`;
  return html`<${Split} chosen=${chosen !== undefined} list=${list} pane=${pane} />`;
}

/** The pipeline of a batch, or of a trigger's run that submits one. */
function pipelineOf({ id, job, name, principal, output_to: path }) {
  const pipelineName = job?.role === "trigger_driver" ? name : job?.batch?.name;
  return path && pipelineName && principal && !id.includes(".") ? { path, name: pipelineName, principal } : null;
}

/** The label of the button that retries a task or an array; null if there is nothing to retry. */
function retryLabel({ kind, state, states }) {
  if (["service", "session"].includes(kind)) return null;
  if (OPEN.has(state)) return states?.failed ? `Run the failed${states.cancelled ? " and cancelled" : ""} tasks again` : null;
  if (state === "succeeded") return null;
  return kind === "step" ? "Run only this step again" : "Run again";
}

function Task({ id, maySubmit }) {
  const { answer: task, problem } = useAnswer("tasks/show", { id }, ["tasks.", "poll"]), [said, setSaid] = useState(null), [busy, setBusy] = useState(false);
  const results = useResults(task && pipelineOf(task));
  if (!task) return html`<section class="card pane"><header><${Back} page="tasks" /><h2>${id}</h2></header>${problem && html`<p class="problem">${problem}</p>`}</section>`;
  const act = (name) => async () => {
    setBusy(true);
    try {
      let done = await command(`tasks/${name}`, { id });
      while (name === "retry" && done.more) done = await command("tasks/retry", { id });
      setSaid(null);
    } catch (error) {
      setSaid({ bad: error.message });
    }
    setBusy(false);
  };
  const parent = { service: "services", trigger: "triggers" }[task.kind], [array] = id.split("."), isJob = Boolean(task.job);
  const retry = maySubmit && mayRunAs(task.owner) && retryLabel(task);
  const readsStoredFiles = task.env.includes("RAFTOS_JOB_INPUTS") || task.job?.each_file;
  const hasInput = task.item && task.job?.each_file;
  // An assignment that is recalled uses up a number, although nothing has run.
  const hasEarlierAttempt = task.attempts.some((each) => each.attempt !== task.attempt);
  const facts = [
    ["Kind", parent ? html`<a href=${to(parent, task.name)}>${task.kind} ${task.name}</a>` : task.kind],
    ["Array", array === id ? null : html`<a href=${to("tasks", array)}>${array}</a>`],
    ["Node", task.node && html`<a href=${to("nodes", task.node)}>${task.node}</a>`], ["Attempt", hasEarlierAttempt ? task.attempt : null],
    ["Exit code", task.exit_code], ["Ran", task.usage && lasted(task.usage.wall_ms ?? 0)], ["Submitted", `${since(task.created_ms)}${task.owner ? ` by ${task.owner}` : ""}`],
    ["Requested", Object.entries(task.needs).map(([name, value]) => `${amount(name, value)}${name === "cpu" ? "" : ` ${name}`}`).join(", ")],
    ["Node labels", labels(task.where) || null], ["Priority", task.priority], ["Cancelled by", task.cancelled_by],
    hasInput ? ["Input", html`<${FileLink} path=${inputPath(task.item)} />`] : ["Item", task.item], ...placeFacts(task), ["Items", itemsFact(results)],
    ["CPU time", task.usage && lasted(task.usage.cpu_ms ?? 0)], ["Peak memory", task.usage && bytes(task.usage.peak_memory)],
  ].filter(([, fact]) => fact != null);
  return html`
    <section class="card pane">
      <header><${Back} page="tasks" /><${State} state=${task.state} /><h2>${task.name} <small>${id}</small></h2><small>${task.state}</small></header>
      <p><${Command}>${typed(task.command)}<//></p>
      ${task.reason && html`<p class=${task.state === "failed" ? "problem" : "hint"}>${task.reason}</p>`}
      <dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
      ${task.waits_for && html`<p class="hint">Waiting for: ${task.waits_for}</p>`}
      ${status.value?.nodes.some((node) => node.state === "down") && html`<${OnDownNodes} id=${id} />`}
      ${task.result != null && html`<h3>Result</h3><pre class="result" tabindex="0">${JSON.stringify(task.result, null, 2)}</pre>`}
      ${isJob && !task.states && task.attempt > 0 && !OPEN.has(task.state) && html`<${Outputs} task=${task} />`}
      ${isJob && task.states && !task.output_to && html`<${ArrayOutputs} task=${task} />`}
      ${task.states ? html`<p class="spaced">${Object.entries(task.states).map(([state, count]) => html`<span class="count"><${State} state=${state} />${number(count)} ${state}</span>`)}</p><${Parts} id=${id} hasFailed=${task.states.failed > 0} />`
        : html`<${Log} task=${task} />`}
      ${task.attempts?.length > 1 && html`<${Attempts} attempts=${task.attempts.slice(0, -1)} />`}
      ${retry && readsStoredFiles && html`<p class="hint spaced">A retry reads the old inputs, as they were at submission. A copy (“Run another like it”) reads today's.</p>`}
      <${Said} said=${said} />
      <footer>
        ${mayStop(task.owner) && OPEN.has(task.state) && html`<button class="quiet danger" onClick=${() => confirm(`Cancel task ${id} and stop its processes?`) && act("cancel")()}>Cancel</button>`}
        ${task.kind === "step" && isJob && html`<a class="quiet" href=${to("flows", `${task.job.manifest.split("/")[2]}/${task.key.slice(5, 21)}`)}>Open the flow</a>`}
        ${retry && html`<button class="quiet" disabled=${busy} onClick=${act("retry")}>${retry}</button>`}
        ${maySubmit && html`<a class="quiet" href=${task.kind === "session" ? to("sessions", id) : to("tasks", id, "copy")}>Run another like it</a>`}
        <span class="grow"></span><${Command}>${shell("raftos logs -f", id)}<//>
      </footer>
    </section>`;
}

/** The tasks of `id` whose node cannot report their end. */
function OnDownNodes({ id }) {
  const down = new Set(status.value.nodes.filter((node) => node.state === "down").map((node) => node.name));
  const running = useAnswer("tasks/list", { id: id.split(".")[0], state: "running", limit: MOST }, "tasks.").answer?.items ?? [];
  const tasks = new Map([...running.filter((task) => down.has(task.node)), ...useLostInstances()].map((task) => [task.id, task]));
  return html`<${Unconfirmed} tasks=${[...tasks.values()].filter((task) => task.id === id || task.id.startsWith(`${id}.`))} />`;
}

/** Where it ran before, and why it does no more. */
const Attempts = ({ attempts }) => html`
  <details><summary>${attempts.length === 1 ? "An earlier attempt" : `${attempts.length} earlier attempts`}</summary>
    <ul class="rows">${attempts.toReversed().map((each) => html`
      <li key=${each.attempt} class="kept"><${State} state=${each.state} /><span><b>${each.attempt}</b> on ${each.node}: ${each.reason ?? each.state}</span><small>${ago(each.since_ms)}</small></li>`)}</ul></details>`;

/** The tasks of an array; at first only the failed ones, if there are any. */
function Parts({ id, hasFailed }) {
  const [chosen, setChosen] = useVisitState("partsState", null), state = chosen ?? (hasFailed ? "failed" : "");
  const [paged, setPaged] = useVisitState("partsPage", {}), cursor = paged.state === state ? paged.cursor : null;
  const { answer } = useAnswer("tasks/list", { id, state, cursor, limit: MOST }, "tasks.");
  return html`
    <div class="controls"><${Select} label="Tasks of the array" value=${state} set=${setChosen} options=${[["", "All tasks"], ...STATES.map((each) => [each, `Only ${each}`])]} /></div>
    <div class="scroll grow"><${Rows} items=${answer?.items ?? []} /></div>
    <${Pager} key=${state} position=${cursor} next=${answer?.cursor} set=${(next) => setPaged({ state, cursor: next })} />`;
}

const runFolder = (id, job) => [...job.manifest.split("/").slice(1, -2), "runs", id.split(".")[0]];

function ArrayOutputs({ task: { id, job } }) {
  const folder = runFolder(id, job), { answer } = useAnswer("files/stat", { path: `/${folder.join("/")}` }, "tasks.ended");
  return answer && html`<h3><a href=${to("files", ...folder)}>Output files, by task</a></h3>`;
}

/** The files that a job's last attempt stored. */
function Outputs({ task: { id, attempt, job, state, output_to, output_note } }) {
  const folder = [...runFolder(id, job), id, attempt, "output"], [after, setAfter] = useState(null);
  const { answer } = useAnswer("files/list", { path: `/${folder.join("/")}`, after, limit: MAX_FILES }, "files.");
  const isStored = output_to && state === "succeeded" && output_note !== "superseded";
  const pathOf = (name) => under(isStored ? output_to : `/${folder.join("/")}`, name);
  return answer?.items.length > 0 && html`
    <h3><a href=${to("files", ...folder)}>Output files</a></h3>
    <ul class="rows outputs">${answer.items.map(({ name, kind, size_bytes }) => html`
      <li><a href=${pageOf(pathOf(name))}><${Icon} name=${kind} /><span>${isStored ? pathOf(name) : name}</span><small>${bytes(size_bytes)}</small></a></li>`)}</ul>
    <${Pager} position=${after} next=${answer.next} set=${setAfter} />`;
}
