// Tasks: what runs where, why something waits, and its output as it comes.

import { Back, Command, Empty, Icon, Said, Split, ago, html, lasted, number, since, to, useEffect, useLayoutEffect, useRef, useState } from "../lib.js";
import { command, may, useAnswer } from "../live.js";

const STATES = ["running", "pending", "failed", "succeeded", "cancelled"];
const OPEN = new Set(["pending", "assigned", "running"]);
const PAGE = 100, MOST = 500, WAIT_MS = 900, KEPT_BYTES = 400_000;

/** Tasks as a list of links. */
export const Rows = ({ items, chosen }) => html`
  <ul class="rows tasks">${items.map((task) => html`
    <li key=${task.id}><a href=${to("tasks", task.id)} aria-current=${chosen === task.id}>
      <${State} state=${task.state} /><span><b>${task.id}</b> ${task.command.replace(/^sh -c '(.*)'$/s, "$1")}</span><small>${task.node ?? ""} ${ago(task.since_ms)}</small></a></li>`)}</ul>`;

const State = ({ state }) => html`<i class=${`state ${state}`} title=${state}><span class="unseen">${state}</span></i>`;

export function Tasks({ rest: [chosen] }) {
  const [state, setState] = useState(""), [limit, setLimit] = useState(PAGE);
  const { answer, problem } = useAnswer("tasks/list", { state, limit }, "tasks.");
  const list = html`
    <section class="card list">
      <header><h1>Tasks</h1>${may("user") && html`<a class="button" href="#/tasks/"><${Icon} name="plus" />Run</a>`}</header>
      <select aria-label="Filter by state" value=${state} onChange=${(event) => setState(event.target.value)}>
        <option value="">All</option>${STATES.map((each) => html`<option value=${each}>${each}</option>`)}
      </select>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && !answer.items.length ? html`
        <${Empty} title=${state ? `No ${state} tasks` : "No tasks yet"}>${!state && html`Submit a task: <${Command}>raftos task submit -- python3 train.py<//>`}<//>`
        : html`<${Rows} items=${answer?.items ?? []} chosen=${chosen} />`}
      ${answer?.cursor && limit < MOST && html`<button class="quiet wide" onClick=${() => setLimit(limit + PAGE)}>Show more</button>`}
    </section>`;
  const pane = chosen === undefined ? html`<section class="card pane"><${Empty} title="Choose a task">or run a command on the cluster.<//></section>`
    : chosen === "" ? html`<${Submit} />` : html`<${Task} key=${chosen} id=${chosen} />`;
  return html`<${Split} chosen=${chosen !== undefined} list=${list} pane=${pane} />`;
}

const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
/** A command as one types it. */
const typed = (argv) => (argv.length === 3 && argv[0] === "sh" && argv[1] === "-c" ? argv[2] : argv.map(quoted).join(" "));

let like = null; // The task that the next form begins with.

function Submit() {
  const [said, setSaid] = useState(null), [from] = useState(like);
  useEffect(() => { like = null; }, []);
  const go = async (event) => {
    event.preventDefault();
    const { line, count, cpu, node } = event.target.elements;
    const spec = {
      argv: ["sh", "-c", line.value], needs: { cpu: Math.round(Number(cpu.value) * 1000) },
      ...(node.value ? { where: { node: node.value } } : {}),
    };
    try {
      const done = await command("tasks/submit", { spec, ...(count.value > 1 ? { count: Number(count.value) } : {}) });
      location.hash = to("tasks", done.id);
    } catch (error) {
      setSaid({ bad: error.message });
    }
  };
  return html`
    <form class="card pane form" onSubmit=${go}>
      <header><${Back} page="tasks" /><h2>Run a command</h2></header>
      <label><span>Command</span><input name="line" required autofocus placeholder="python3 train.py" defaultValue=${from && typed(from.argv)} /><small>In shell syntax.</small></label>
      <label><span>Number of tasks</span><input name="count" type="number" min="1" max="1000" defaultValue=${from?.count ?? 1} /><small>Each task gets its index in RAFTOS_TASK_INDEX.</small></label>
      <label><span>Cores</span><input name="cpu" type="number" min="0" step="0.1" defaultValue=${(from?.needs.cpu ?? 1000) / 1000} /></label>
      <label><span>Node</span><input name="node" placeholder="any node" defaultValue=${from?.where.node} /></label>
      <${Said} said=${said} /><button class="button">Run</button>
    </form>`;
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
        ${may("user") && OPEN.has(task.state) && html`<button class="quiet danger" onClick=${act("cancel")}>Cancel</button>`}
        ${may("user") && ["failed", "cancelled"].includes(task.state) && html`<button class="quiet" onClick=${act("retry")}>Run again</button>`}
        ${may("user") && html`<a class="quiet" href="#/tasks/" onClick=${() => { like = task; }}>Run another like it</a>`}
        <span class="grow"></span><${Command}>raftos task logs -f ${id}<//>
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
  return html`<div class="scroll grow"><${Rows} items=${answer?.items ?? []} /></div>`;
}

/** The output, from the position that the page before ended at; so nothing is missed or doubled at another member. */
function Log({ id, attempt }) {
  const [pieces, setPieces] = useState([]), [problem, setProblem] = useState(null), box = useRef(), stays = useRef(true);
  useEffect(() => {
    if (!attempt) return undefined;
    let gone = false;
    (async () => {
      let after = 0, first = true;
      while (!gone) {
        try {
          const page = await command("tasks/logs", { id, attempt, wait_ms: WAIT_MS, ...(first ? { tail: 1000 } : { after }) });
          if (gone) return;
          first = false;
          after = page.next;
          if (page.pieces.length) setPieces((old) => fitting([...old, ...page.pieces.map(written)]));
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
      pieces.map((piece) => html`<span class=${piece.stream}>${piece.text}</span>`)}${!pieces.length && html`<span class="gap">${attempt ? "No output yet" : "Not started yet"}</span>`}</pre>
    ${problem && html`<p class="problem">${problem}</p>`}`;
}

const decoder = new TextDecoder();

function written(piece) {
  if (piece.stream === "gap") return { stream: "gap", text: `\n… ${number(piece.missing_bytes)} bytes were discarded …\n` };
  const text = piece.data ?? (piece.data_base64 ? decoder.decode(Uint8Array.from(atob(piece.data_base64), (letter) => letter.charCodeAt(0))) : "");
  return { stream: piece.stream, text };
}

function fitting(pieces) {
  let size = pieces.reduce((sum, piece) => sum + piece.text.length, 0), from = 0;
  while (size > KEPT_BYTES && from < pieces.length - 1) size -= pieces[from++].text.length;
  return pieces.slice(from);
}
