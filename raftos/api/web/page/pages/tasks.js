// Tasks: what runs where, why something waits, and its output as it comes.

import { Back, Command, Empty, Icon, Said, Split, ago, amount, bytes, html, labels, lasted, number, shell, signal, since, to, typed, useEffect, useLayoutEffect, useRef, useState } from "../lib.js";
import { command, may, useAnswer } from "../live.js";
import { Terminal } from "../terminal.js";
import { Resubmit, Submit } from "./submit.js";

const STATES = ["running", "pending", "assigned", "failed", "succeeded", "cancelled"];
const OPEN = new Set(["pending", "assigned", "running"]);
const PAGE = 100, MOST = 500, WAIT_MS = 900, TYPING_MS = 150;

const stateFilter = signal("");

/** Tasks as a list of links. */
export const Rows = ({ items, chosen }) => html`
  <ul class="rows tasks">${items.map((task) => html`
    <li key=${task.id}><a href=${to("tasks", task.id)} aria-current=${chosen === task.id}>
      <${State} state=${task.state} /><span><b>${task.id}</b> ${task.command.replace(/^sh -c '(.*)'$/s, "$1")}${task.states && html`
        <small class="parts">${Object.entries(task.states).map(([state, count]) => `${number(count)} ${state}`).join(", ")}</small>`}</span><small>${task.node ?? ""} ${ago(task.since_ms)}</small></a></li>`)}</ul>`;

const State = ({ state }) => html`<i class=${`state ${state}`} title=${state}><span class="unseen">${state}</span></i>`;

/** Task counts and the latest failures, for the overview. */
export function TaskSummary() {
  const { answer, problem } = useAnswer("tasks/summary", {}, "tasks.");
  return html`
    <section class="card" aria-label="Task summary">
      <header class="wrap"><h2>Tasks</h2><p>${answer && STATES.filter((state) => answer.states[state] || !["assigned", "cancelled"].includes(state)).map((state) => html`
        <a class="count" href="#/tasks" onClick=${() => { stateFilter.value = state; }}><i class=${`state ${answer.states[state] ? state : ""}`}></i>${number(answer.states[state])} ${state}</a>`)}</p></header>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer?.states.failed > 0 && html`<${Failures} />`}
    </section>`;
}

function Failures() {
  const { answer } = useAnswer("tasks/submissions", { state: "failed", limit: 3 }, "tasks.");
  return html`<p class="hint">Latest failures</p><${Rows} items=${answer?.items ?? []} />`;
}

export function Tasks({ rest: [chosen, action] }) {
  const state = stateFilter.value, [search, setSearch] = useState(""), [cursors, setCursors] = useState([]), typing = useRef();
  const { answer, problem } = useAnswer("tasks/submissions", { state, search, limit: PAGE, cursor: cursors.at(-1) }, "tasks.");
  useEffect(() => () => { stateFilter.value = ""; clearTimeout(typing.current); }, []);
  const filter = ({ target }) => {
    clearTimeout(typing.current);
    typing.current = setTimeout(() => { setSearch(target.value.trim()); setCursors([]); }, TYPING_MS);
  };
  const list = html`
    <section class="card list">
      <header class="wrap"><h1>Tasks</h1><a class="quiet" href="#/flows">Flows</a><a class="quiet" href="#/triggers">Triggers</a><a class="quiet" href="#/sessions">Sessions</a>${may("user") && html`<a class="button" href="#/tasks/"><${Icon} name="plus" />Run</a>`}</header>
      <label class="find"><${Icon} name="search" /><input id="find" type="search" placeholder="Command, id or owner …" aria-label="Filter tasks" onInput=${filter} /></label>
      <select aria-label="Filter by state" value=${state} onChange=${(event) => { stateFilter.value = event.target.value; setCursors([]); }}>
        <option value="">All</option>${STATES.map((each) => html`<option value=${each}>${each}</option>`)}
      </select>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && !answer.items.length ? html`
        <${Empty} title=${search ? `No match for “${search}”${answer.cursor || cursors.length ? " on this page" : ""}` : state ? `No ${state} tasks` : "No tasks yet"}>${!state && !search && html`Submit a task: <${Command}>raftos task submit -- python3 train.py<//>`}<//>`
        : html`<${Rows} items=${answer?.items ?? []} chosen=${chosen} />`}
      ${cursors.length > 0 && html`<button class="quiet wide" onClick=${() => setCursors(cursors.slice(0, -1))}>Newer tasks</button>`}
      ${answer?.cursor && html`<button class="quiet wide" onClick=${() => setCursors([...cursors, answer.cursor])}>Older tasks</button>`}
    </section>`;
  const pane = chosen === undefined ? html`<section class="card pane"><${Empty} title="Choose a task">or run a command on the cluster.<//></section>`
    : chosen === "" ? html`<${Submit} />` : action === "copy" ? html`<${Resubmit} key=${chosen} id=${chosen} />` : html`<${Task} key=${chosen} id=${chosen} />`;
  return html`<${Split} chosen=${chosen !== undefined} list=${list} pane=${pane} />`;
}

function Task({ id }) {
  const { answer: task, problem } = useAnswer("tasks/show", { id }, "tasks."), [said, setSaid] = useState(null);
  if (!task) return html`<section class="card pane"><header><${Back} page="tasks" /><h2>${id}</h2></header>${problem && html`<p class="problem">${problem}</p>`}</section>`;
  const act = (name) => async () => {
    try { await command(`tasks/${name}`, { id }); setSaid(null); } catch (error) { setSaid({ bad: error.message }); }
  };
  const facts = [
    ["Node", task.node && html`<a href=${to("nodes", task.node)}>${task.node}</a>`], ["Attempt", task.attempt || null],
    ["Exit code", task.exit_code], ["Ran", task.usage && lasted(task.usage.wall_ms ?? 0)], ["Submitted", `${since(task.created_ms)}${task.owner ? ` by ${task.owner}` : ""}`],
    ["Requested", Object.entries(task.needs).map(([name, value]) => `${amount(name, value)}${name === "cpu" ? "" : ` ${name}`}`).join(", ")],
    ["Node labels", labels(task.where) || null], ["Priority", task.priority], ["Item", task.item],
    ["CPU time", task.usage && lasted(task.usage.cpu_ms ?? 0)], ["Peak memory", task.usage && bytes(task.usage.peak_memory)],
  ].filter(([, fact]) => fact != null);
  return html`
    <section class="card pane">
      <header><${Back} page="tasks" /><${State} state=${task.state} /><h2>${id}</h2><small>${task.state}</small></header>
      <p><${Command}>${typed(task.argv)}<//></p>
      <dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
      ${task.waits_for && html`<p class="hint">Waiting for: ${task.waits_for}</p>`}
      ${task.reason && html`<p class=${task.state === "failed" ? "problem" : "hint"}>${task.reason}</p>`}
      ${task.states ? html`<p>${Object.entries(task.states).map(([state, count]) => html`<span class="count"><${State} state=${state} />${number(count)} ${state}</span>`)}</p><${Parts} id=${id} />`
        : html`<${Log} key=${`${id}/${task.attempt}`} id=${id} attempt=${task.attempt} />`}
      ${task.attempts?.length > 1 && html`<${Attempts} attempts=${task.attempts.slice(0, -1)} />`}
      <${Said} said=${said} />
      <footer>
        ${may("user") && OPEN.has(task.state) && html`<button class="quiet danger" onClick=${() => confirm(`Cancel task ${id} and stop its processes?`) && act("cancel")()}>Cancel</button>`}
        ${may("user") && ["failed", "cancelled"].includes(task.state) && html`<button class="quiet" onClick=${act("retry")}>Run again</button>`}
        ${may("user") && html`<a class="quiet" href=${to("tasks", id, "copy")}>Run another like it</a>`}
        <span class="grow"></span><${Command}>${shell("raftos task logs -f", id)}<//>
      </footer>
    </section>`;
}

/** Where it ran before, and why it does no more. */
const Attempts = ({ attempts }) => html`
  <details><summary>${attempts.length === 1 ? "An earlier attempt" : `${attempts.length} earlier attempts`}</summary>
    <ul class="rows">${attempts.toReversed().map((each) => html`
      <li key=${each.attempt} class="kept"><${State} state=${each.state} /><span><b>${each.attempt}</b> on ${each.node}: ${each.reason ?? each.state}</span><small>${ago(each.since_ms)}</small></li>`)}</ul></details>`;

function Parts({ id }) {
  const { answer } = useAnswer("tasks/list", { id, limit: MOST }, "tasks.");
  return html`<div class="scroll grow"><${Rows} items=${answer?.items ?? []} /></div>
    ${answer?.items.length === MOST && html`<small>At most ${MOST} tasks of an array are listed here.</small>`}`;
}

/** The output, from the position that the page before ended at; so nothing is missed or doubled at another member. */
function Log({ id, attempt }) {
  const [pieces, setPieces] = useState([]), [problem, setProblem] = useState(null), box = useRef(), stays = useRef(true);
  useEffect(() => {
    if (!attempt) return undefined;
    let gone = false;
    (async () => {
      const terminal = new Terminal();
      let after = 0, first = true;
      while (!gone) {
        try {
          const page = await command("tasks/logs", { id, attempt, wait_ms: WAIT_MS, ...(first ? { tail: 1000 } : { after }) });
          if (gone) return;
          first = false;
          after = page.next;
          for (const piece of page.pieces) terminal.write(piece.stream, contents(piece));
          if (page.pieces.length) setPieces(terminal.runs());
          setProblem(null);
          if (page.ended) return;
        } catch (error) {
          if (gone) return;
          setProblem(error.message);
          if (error.code === "not_found") return;
          await new Promise((go) => { setTimeout(go, 1000); });
        }
      }
    })();
    return () => { gone = true; };
  }, [id, attempt]);
  useLayoutEffect(() => { if (stays.current && box.current) box.current.scrollTop = box.current.scrollHeight; }, [pieces]);
  return html`
    <pre class="log grow" role="log" aria-label="Output" tabindex="0" ref=${box} onScroll=${({ target }) => { stays.current = target.scrollHeight - target.scrollTop - target.clientHeight < 40; }}>${
      pieces.map((piece) => html`<span class=${piece.stream} style=${piece.style}>${piece.text}</span>`)}${!pieces.length && html`<span class="gap">${attempt ? "No output yet" : "Not started yet"}</span>`}</pre>
    ${problem && html`<p class="problem">${problem}</p>`}`;
}

function contents(piece) {
  if (piece.data_base64) return Uint8Array.from(atob(piece.data_base64), (letter) => letter.charCodeAt(0));
  return new TextEncoder().encode(piece.stream === "gap" ? `\n… ${number(piece.missing_bytes)} bytes were discarded …\n` : piece.data ?? "");
}
