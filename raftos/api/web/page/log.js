// The viewer of a task's output, with attempts, streams, a time range, search and download.

import { Select } from "./form.js";
import { html, number, saveFile, to, useEffect, useLayoutEffect, useRef, useState } from "./lib.js";
import { clusterWallMs, command, useAnswer } from "./live.js";
import { Terminal, printableOf } from "./terminal.js";

const TAIL = 1000;
const WAIT_MS = 900;
const RETRY_MS = 1000;
const TYPING_MS = 250;
const MAX_LINE = 65_536;
const MAX_DOWNLOAD_BYTES = 1 << 30;
const STREAMS = new Map([
  ["", "stdout and stderr"],
  ["stdout", "stdout"],
  ["stderr", "stderr"],
]);
const RANGES = new Map([
  ["", `Last ${number(TAIL)} lines`],
  ["10", "Last 10 minutes"],
  ["60", "Last hour"],
  ["all", "All output"],
]);
const encoder = new TextEncoder();

function bytesOf(piece) {
  if (piece.data_base64) return Uint8Array.from(atob(piece.data_base64), (letter) => letter.charCodeAt(0));
  const isGap = piece.stream === "gap";
  const amount = piece.missing_bytes ? number(piece.missing_bytes) : "any further";
  return encoder.encode(isGap ? `\n… ${amount} bytes were discarded …\n` : (piece.data ?? ""));
}

/** Passes the lines that contain `text` to a terminal. A line may be split between pieces. */
class LineFilter {
  constructor(terminal, text) {
    Object.assign(this, { terminal, text: text.toLowerCase(), streams: new Map() });
  }

  write(stream, bytes) {
    if (!this.streams.has(stream)) this.streams.set(stream, { decoder: new TextDecoder(), rest: "" });
    const state = this.streams.get(stream);
    const lines = (state.rest + state.decoder.decode(bytes, { stream: true })).split("\n");
    state.rest = lines.at(-1).length > MAX_LINE ? "" : lines.pop();
    const matches = lines.filter((line) =>
      stream === "gap" ? line : printableOf(line).toLowerCase().includes(this.text),
    );
    if (matches.length) this.terminal.write(stream, encoder.encode(`${matches.join("\n")}\n`));
  }

  finish() {
    for (const [stream, { rest }] of this.streams) if (rest) this.write(stream, encoder.encode("\n"));
  }
}

/** Returns the runs of the last `count` lines, and whether there are earlier ones. */
function lastLines(runs, count) {
  // A final line break starts no further line.
  let breaksLeft = runs.at(-1)?.text.endsWith("\n") ? count + 1 : count;
  for (let at = runs.length - 1; at >= 0; at -= 1) {
    const lines = runs[at].text.split("\n");
    if (lines.length > breaksLeft) {
      const first = { ...runs[at], text: lines.slice(-breaksLeft).join("\n") };
      return { runs: [first, ...runs.slice(at + 1)], isPartial: true };
    }
    breaksLeft -= lines.length - 1;
  }
  return { runs };
}

/** Follows one attempt. Each page continues at a position, so a failover neither skips nor repeats output. */
function useOutput({ id, attempt, stream, range, search }) {
  const [output, setOutput] = useState({ runs: [] });
  useEffect(() => {
    let isClosed = false;
    const update = (change) => isClosed || setOutput((old) => ({ ...old, ...change }));
    const follow = async () => {
      const terminal = new Terminal();
      const sink = search ? new LineFilter(terminal, search) : terminal;
      const sinceMs = Number(range) ? clusterWallMs() - range * 60_000 : 0;
      const isWanted = (piece) =>
        piece.stream === "gap" || (piece.time_ms >= sinceMs && (!stream || piece.stream === stream));
      let position = range || search || stream ? { after: 0 } : { tail: TAIL };
      // A member's tail counts the lines of both streams, so the viewer cuts a filtered one itself.
      const isCut = stream && !range && !search;
      const shownRuns = () => (isCut ? lastLines(terminal.runs(), TAIL) : { runs: terminal.runs() });
      while (!isClosed) {
        try {
          const page = await command("tasks/logs", { id, attempt, wait_ms: WAIT_MS, ...position });
          const size = page.pieces.reduce(
            (sum, piece) => sum + (piece.missing_bytes ?? bytesOf(piece).length),
            0,
          );
          if (position.tail) update({ isPartial: page.next > size });
          position = { after: page.next };
          for (const piece of page.pieces.filter(isWanted)) sink.write(piece.stream, bytesOf(piece));
          if (page.ended) sink.finish?.();
          const runs = page.pieces.length || page.ended ? shownRuns() : {};
          update({
            ...runs,
            problem: null,
            isLoaded: page.ended || !page.pieces.length,
            hasEnded: page.ended,
          });
          if (page.ended) return;
        } catch (error) {
          update({ problem: error.message });
          if (error.status < 500) return;
          await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
        }
      }
    };
    setOutput({ runs: [] });
    if (attempt) follow();
    return () => {
      isClosed = true;
    };
  }, [id, attempt, stream, range, search]);
  return output;
}

async function download({ id, attempt, stream }) {
  const parts = [];
  for (let after = 0, size = 0; ;) {
    const page = await command("tasks/logs", { id, attempt, after });
    const pieces = page.pieces.filter((piece) => !stream || [stream, "gap"].includes(piece.stream));
    parts.push(new Blob(pieces.map(bytesOf)));
    size += parts.at(-1).size;
    if (size > MAX_DOWNLOAD_BYTES) throw new Error(`The output is larger than 1 GiB; use: raftos logs ${id}`);
    if (page.ended || !page.pieces.length) break;
    after = page.next;
  }
  saveFile(new Blob(parts), `task-${id}-attempt-${attempt}.log`);
}

export function Log({ task: { id, state, attempt: latest, attempts } }) {
  const [chosen, setChosen] = useState("");
  const [stream, setStream] = useState("");
  const [range, setRange] = useState("");
  const [search, setSearch] = useState("");
  const [failure, setFailure] = useState(null);
  const selection = { id, attempt: Number(chosen) || latest, stream, range, search };
  const { runs, problem, isPartial, isLoaded, hasEnded } = useOutput(selection);
  const [box, isAtEnd, typing] = [useRef(), useRef(true), useRef()];
  useLayoutEffect(() => {
    if (isAtEnd.current) box.current.scrollTop = box.current.scrollHeight;
  }, [runs]);
  const onScroll = ({ target }) => {
    isAtEnd.current = target.scrollHeight - target.scrollTop - target.clientHeight < 40;
  };
  const onSearch = ({ target }) => {
    clearTimeout(typing.current);
    typing.current = setTimeout(() => setSearch(target.value), TYPING_MS);
  };
  const save = () =>
    download(selection).then(
      () => setFailure(null),
      (error) => setFailure(error.message),
    );
  const earlier = attempts.filter((each) => each.attempt !== latest).toReversed();
  const choices = [
    ["", `Attempt ${latest}`],
    ...earlier.map((each) => [`${each.attempt}`, `Attempt ${each.attempt}`]),
  ];
  const notStarted = ["failed", "cancelled"].includes(state) ? "It never started" : "Not started yet";
  const nothing = search ? "No line matches" : hasEnded ? "No output" : "No output yet";
  return html`
    ${
      latest > 0 &&
      html`
      <div class="controls">
        ${earlier.length > 0 && html`<${Select} label="Attempt" value=${chosen} set=${setChosen} options=${choices} />`}
        <${Select} label="Stream" value=${stream} set=${setStream} options=${STREAMS} />
        <${Select} label="Range" value=${range} set=${setRange} options=${RANGES} />
        <input type="search" placeholder="Search all lines" aria-label="Search the output" onInput=${onSearch} />
        <button class="quiet" onClick=${save}>Download</button>
      </div>`
    }
    ${isPartial && html`<p class="hint">Earlier lines are not shown. Search and Download cover all output.</p>`}
    <pre class="log grow" role="log" aria-label="Output" tabindex="0" ref=${box} onScroll=${onScroll}>${runs.map(
      (run) => html`<span class=${run.stream} style=${run.style}>${run.text}</span>`,
    )}${!runs.length && html`<span class="gap">${!latest ? notStarted : isLoaded ? nothing : "Loading …"}</span>`}</pre>
    ${(problem || failure) && html`<p class="problem">${problem || failure}</p>`}`;
}

/** The output of one of several tasks. `tasks` maps each id to its description; the first is the default. */
export function LogOfTasks({ label, tasks }) {
  const [chosen, setChosen] = useState(null);
  const id = tasks.has(chosen) ? chosen : tasks.keys().next().value;
  if (!id) return null;
  return html`
    <div class="controls"><${Select} label=${label} value=${id} set=${setChosen} options=${tasks} /></div>
    <${LogOfTask} key=${id} id=${id} />`;
}

function LogOfTask({ id }) {
  const { answer: task, problem } = useAnswer("tasks/show", { id }, "tasks.");
  if (!task) return problem && html`<p class="hint">${problem}</p>`;
  if (task.states)
    return html`<p class="hint">The output is in <a href=${to("tasks", id)}>the tasks of ${id}</a>.</p>`;
  return html`${task.state === "failed" && html`<p class="hint">Failed: ${task.reason ?? `exit code ${task.exit_code}`}</p>`}<${Log} task=${task} />`;
}
