// Flow runs, drawn as graphs. Records are in keys that any user may write, so their shape is checked.

import { Back, Command, Empty, Split, ago, html, shell, to, useState } from "../lib.js";
import { useAnswer } from "../live.js";
import { Pager } from "../table.js";
import { FlowActions, canRetry, driversOf, isOpen, stepsOf } from "./flow-actions.js";

export const FLOW_PREFIX = ".flows/";
const WIDTH = 150, HEIGHT = 46, COLUMN = 200, ROW = 64, LETTERS = 16;

function recordOf(item) {
  try {
    const { name, manifest, created_ms, steps, succeeded, driver, cancelled } = JSON.parse(item.value), [, owner, id] = item.key.split("/");
    const valid = [name, manifest].every((text) => typeof text === "string")
      && steps.every((step, at) => typeof step.name === "string" && step.after.every((each) => steps[each] && each < at));
    return valid ? { name, manifest, created_ms, steps: steps.map((step) => ({ ...step, cancelled })), succeeded, driver, id, owner: decodeURIComponent(owner), path: item.key.slice(FLOW_PREFIX.length) } : null;
  } catch { return null; }
}

/** The runs in a list of keys, the latest first. */
export const runsOf = (items) => items.map(recordOf).filter(Boolean).sort((a, b) => b.created_ms - a.created_ms);

/** A function that returns a run's state; empty if that is not known. The arguments after `cursor` are those of `useAnswer`. */
export function useRunStates(cursor, topic, version) {
  const states = useAnswer("flows/states", { cursor, consistency: null }, topic, version).answer?.states ?? {};
  return (run) => (states[FLOW_PREFIX + run.path] ?? "").replace("expired", "");
}

export function Flows({ rest: [chosen] }) {
  const [cursor, setCursor] = useState(), { answer, problem } = useAnswer("kv/list", { prefix: FLOW_PREFIX, limit: 1000, cursor }, ["tasks.submitted", "tasks.ended"]);
  const runs = runsOf(answer?.items ?? []);
  const stateOf = useRunStates(cursor, ["tasks.", "kv."]);
  const list = html`
    <section class="card list">
      <header><h1>Flows</h1></header>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && !runs.length && html`<${Empty} title="No flows yet"><${Command}>raftos flow run flow.toml<//><//>`}
      <ul class="rows">${runs.map((run) => html`
        <li key=${run.path}><a href=${to("flows", run.path)} aria-current=${chosen === run.path}><i class=${`state ${stateOf(run)}`}></i><span><b>${run.name}</b> <small class="line">${run.path}</small></span><small>${stateOf(run)} ${ago(run.created_ms)}</small></a></li>`)}</ul>
      <${Pager} position=${cursor} next=${answer?.cursor} set=${setCursor} />
    </section>`;
  const pane = html`<section class="card pane">${chosen ? html`<${Run} key=${chosen} path=${chosen} />` : html`<${Empty} title="Choose a flow" />`}</section>`;
  return html`<${Split} chosen=${Boolean(chosen)} list=${list} pane=${pane} />`;
}

function Run({ path }) {
  const { answer, problem } = useAnswer("kv/get", { key: FLOW_PREFIX + path }, "kv."), run = recordOf(answer);
  return html`
    <header><${Back} page="flows" /><h2>${run?.name ?? path}</h2></header>
    ${problem && html`<p class="problem">${problem}</p>`}
    ${run && html`<${Graph} run=${run} />`}`;
}

/** Each step stands one column to the right of its last dependency. */
function layOut(steps, states, unlisted = "expired") {
  const boxes = [], rows = [];
  for (const step of steps) {
    const after = step.after.map((at) => boxes[at]), column = Math.max(-1, ...after.map((each) => each.column)) + 1;
    let state = step.task ? states.get(step.task)?.state ?? unlisted : step.reused ? "succeeded" : step.cancelled ? "cancelled" : "unsubmitted";
    if (state === "failed" && after.some((each) => ["failed", "cancelled", "skipped"].includes(each.state))) state = "skipped";
    rows[column] = (rows[column] ?? -1) + 1;
    // A skipped step has not failed itself, although its task stays failed until a retry replaces it.
    const shown = state === "failed" && states.get(step.task).skipped ? "skipped" : state;
    boxes.push({ ...step, shown, row: states.get(step.task), after, state, column, x: 2 + column * COLUMN, y: 2 + rows[column] * ROW });
  }
  return boxes;
}

/** Renders itself with the next page of submissions until it has seen the run's oldest task. */
function Graph({ run, cursor, found = [] }) {
  const taskIds = run.steps.map((step) => step.task).join();
  const { answer, problem, version } = useAnswer("tasks/submissions", { ...stepsOf(run), cursor }, "tasks.", taskIds);
  const drivers = useAnswer("tasks/submissions", driversOf(run), "tasks.").answer?.items ?? [];
  if (!answer) return problem && html`<p class="problem">${problem}</p>`;
  const states = [...found, ...answer.items.map((each) => [each.id, each])];
  if (run.steps.some((step) => Number(step.task) < Number(answer.cursor))) return html`<${Graph} run=${run} cursor=${answer.cursor} found=${states} />`;
  // The record may name tasks that are newer than the list.
  const boxes = layOut(run.steps, new Map(states), version === taskIds ? "expired" : "loading"), extent = (axis) => Math.max(0, ...boxes.map((box) => box[axis])) + 2;
  const isRunning = [...boxes, ...drivers].some(isOpen);
  const verb = isRunning || run.succeeded ? "show" : boxes.some(canRetry) ? "retry" : boxes.some((box) => box.state === "unsubmitted") ? "resume" : "show";
  const summary = ({ shown: state, count, row }) => (!count ? state : row?.states?.[state] < count ? `${row.states[state]} of ${count} ${state}` : `${state} × ${count}`);
  const edge = (from, box) => {
    const start = from.y + HEIGHT / 2, end = box.y + HEIGHT / 2, bend = (COLUMN - WIDTH) / 2, x = from.x + WIDTH;
    // An edge that skips a column runs between the rows, not behind other steps.
    const far = box.column > from.column + 1, lane = far ? start + ROW / 2 : start;
    const detour = far ? `C${x + bend} ${start} ${x} ${lane} ${x + 2 * bend} ${lane}H${box.x - 2 * bend}` : "";
    return html`<path d=${`M${x} ${start}${detour}C${box.x - bend} ${lane} ${box.x - bend} ${end} ${box.x} ${end}m-6 -4l6 4l-6 4`} />`;
  };
  return html`
    <div class="scroll grow"><svg class="flow" width=${extent("x") + WIDTH} height=${extent("y") + ROW} role="group" aria-label="Steps">
      ${boxes.flatMap((box) => box.after.map((from) => edge(from, box)))}
      ${boxes.map((box) => html`
        <a class=${box.shown} href=${box.task && to("tasks", box.task)} transform=${`translate(${box.x} ${box.y})`}>
          <title>${box.name}: ${box.shown}</title><rect width=${WIDTH} height=${HEIGHT} rx="8" />
          <text x="10" y="19">${box.name.length > LETTERS ? `${box.name.slice(0, LETTERS - 1)}…` : box.name}</text>
          <text x="10" y="37">${summary(box)}</text></a>`)}
    </svg></div>
    ${verb !== "show" && drivers[0]?.state === "failed" && drivers[0].node && html`<p class="problem">${drivers[0].reason}</p>`}
    ${boxes.filter((box) => box.shown === "failed").map((box) => html`<p class="problem">Step ${box.name} failed: ${box.row.failures ?? box.row.reason ?? "open it to read its output"}</p>`)}
    ${verb === "retry" && !run.driver && html`<p class="hint">This run has no driver task, so only the command line can retry it.</p>`}
    <footer class=${verb === "show" ? "" : "next"}><${FlowActions} run=${run} steps=${boxes} isRunning=${isRunning} /><span class="grow"></span><${Command}>${shell(`raftos flow ${verb}`, run.id ?? "")}<//></footer>`;
}
