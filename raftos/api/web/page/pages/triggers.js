// Triggers with their next and last runs. Their times are wall-clock times, shown in the trigger's zone.

import { Command, html, number, shell, to, typed, useState } from "../lib.js";
import { command, useAnswer } from "../live.js";
import { LogOfTasks } from "../log.js";
import { ResultTable, Table } from "../table.js";
import { ItemTable, itemsFact, useResults } from "./item-results.js";
import { placeFacts } from "./work-links.js";
import { mayRunAs, mayStop, useMaySubmit } from "./work-rights.js";

const TOPICS = ["triggers.", "tasks.started", "tasks.ended", "poll"];

const when = ({ cron, zone = "UTC", event, prefix = "", alarm, watch }) => (watch ? `watch ${watch}` : cron ? `${cron} (${zone})` : alarm ? `alarm ${alarm}` : `event ${event} ${prefix}`);
function date(ms, timeZone = "UTC") {
  try {
    return ms == null ? "–" : new Date(ms).toLocaleString("sv-SE", { timeZone, dateStyle: "short", timeStyle: "long" });
  } catch { return date(ms); } // The browser does not know this zone.
}
const Result = ({ run }) => html`<a class="count" href=${to("tasks", run.task)} title=${run.reason}><i class=${`state ${run.state}`}></i>${run.state}</a>`;
const COLUMNS = {
  Name: (each) => html`<a href=${to("triggers", each.name)}><b>${each.name}</b></a>`,
  State: (each) => `${each.state}${each.failing && each.state === "active" ? ", failing" : ""}`,
  Owner: (each) => each.owner,
  When: (each) => html`<code>${when(each.source)}</code>`,
  "Next run": (each) => date(each.next_ms, each.source.zone),
  "Last run": (each) => date(each.last?.time_ms, each.source.zone),
  Result: (each) => each.last && html`<${Result} run=${each.last} />`,
};
const RUN_COLUMNS = {
  Task: (run) => run.task,
  Due: (run) => date(run.time_ms, run.zone),
  Cause: (run) => run.cause,
  Result: (run) => html`<${Result} run=${run} />`,
  Reason: (run) => run.reason || null,
};

export const Triggers = ({ rest: [name] }) => (name ? html`<${Trigger} key=${name} name=${name} />` : html`<${List} />`);

const List = () => html`
  <section class="card">
    <header><h1>Triggers</h1></header>
    <${ResultTable} found=${useAnswer("triggers/list", {}, TOPICS)} columns=${COLUMNS} empty="No triggers yet" hint="raftos trigger add hello --cron @hourly -- date" />
  </section>`;

function Trigger({ name }) {
  const { answer: trigger, problem } = useAnswer("triggers/show", { name }, TOPICS), [refusal, setRefusal] = useState();
  const folder = trigger?.spec.output_to;
  const results = useResults(folder && { path: folder, name, principal: trigger.principal });
  const mayRun = useMaySubmit() && trigger && mayRunAs(trigger.owner);
  const isPaused = trigger?.state === "paused";
  const button = (verb, label) => html`
    <button class="button" onClick=${() => command(`triggers/${verb}`, { name }).then(() => setRefusal(), (error) => setRefusal(error.message))}>${label}</button>`;
  const facts = trigger && {
    State: trigger.state, When: when(trigger.source), "Next run": trigger.source.cron && date(trigger.next_ms, trigger.source.zone), Owner: trigger.owner, Overlap: !trigger.source.watch && trigger.overlap,
    Runs: `${number(trigger.fired)} submitted, ${trigger.queued} queued, ${number(trigger.skipped)} skipped`,
    ...Object.fromEntries(placeFacts(trigger.spec)), Items: itemsFact(results),
    [trigger.spec.job && !trigger.spec.job.flow ? "Script" : "Command"]: html`<code>${typed(trigger.command)}</code>`,
  };
  return html`
    <section class="card">
      <header class="wrap"><h1 class="grow">${name}</h1><a class="quiet" href="#/triggers">All triggers</a>
        <div class="actions">${isPaused ? mayRun && button("resume", "Resume") : trigger && mayStop(trigger.owner) && button("pause", "Pause")}${mayRun && button("fire", "Run now")}</div></header>
      ${[problem, refusal, trigger?.warning].filter(Boolean).map((text) => html`<p class="problem">${text}</p>`)}
      ${trigger && html`
        <dl class="facts">${Object.entries(facts).filter(([, fact]) => fact).map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
        <${ItemTable} results=${results} folder=${folder} />
        ${trigger.runs.length > 0 && html`<${Table} caption="Runs" columns=${RUN_COLUMNS} items=${trigger.runs.map((run) => ({ ...run, zone: trigger.source.zone }))} />`}
        <${LogOfTasks} label="Run" tasks=${new Map(trigger.runs.map((run) => [run.task, `Output of run ${run.task}, ${run.state}`]))} />`}
      <footer><${Command}>${shell("raftos trigger show", name)}<//></footer>
    </section>`;
}
