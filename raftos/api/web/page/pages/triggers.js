// Triggers with their next and last runs. Their times are wall-clock times, shown in the browser's zone.

import { Command, Empty, html, number, shell, to, typed, useState } from "../lib.js";
import { command, may, useAnswer } from "../live.js";

const TOPICS = ["triggers.", "tasks.started", "tasks.ended"];

const date = (ms) => (ms == null ? "–" : new Date(ms).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" }));
const when = ({ cron, zone = "UTC", event, prefix = "", alarm }) => (cron ? `${cron} (${zone})` : alarm ? `alarm ${alarm}` : `event ${event} ${prefix}`);
const Result = ({ run }) => html`<a class="count" href=${to("tasks", run.task)} title=${run.reason}><i class=${`state ${run.state}`}></i>${run.state}</a>`;
const Table = ({ titles, children }) => html`
  <div class="scroll"><table><thead><tr>${titles.map((title) => html`<th>${title}</th>`)}</tr></thead><tbody>${children}</tbody></table></div>`;

export const Triggers = ({ rest: [name] }) => (name ? html`<${Trigger} key=${name} name=${name} />` : html`<${List} />`);

function List() {
  const { answer, problem } = useAnswer("triggers/list", {}, TOPICS);
  return html`
    <section class="card">
      <header><h1>Triggers</h1></header>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer?.items.length === 0 && html`<${Empty} title="No triggers yet"><${Command}>raftos trigger add hello --cron @hourly -- date<//><//>`}
      ${answer?.items.length > 0 && html`<${Table} titles=${["Name", "State", "When", "Next run", "Last run", "Result"]}>${answer.items.map((each) => html`
        <tr key=${each.name}>
          <td><a href=${to("triggers", each.name)}><b>${each.name}</b></a></td><td title=${each.warning}>${each.state}${each.failing && each.state === "active" && ", failing"}</td><td><code>${when(each.source)}</code></td>
          <td>${date(each.next_ms)}</td><td>${date(each.last?.time_ms)}</td><td>${each.last ? html`<${Result} run=${each.last} />` : "–"}</td>
        </tr>`)}<//>`}
    </section>`;
}

function Trigger({ name }) {
  const { answer: trigger, problem } = useAnswer("triggers/show", { name }, TOPICS), [refusal, setRefusal] = useState();
  const button = (verb, label) => html`
    <button class="button" onClick=${() => command(`triggers/${verb}`, { name }).then(() => setRefusal(), (error) => setRefusal(error.message))}>${label}</button>`;
  const facts = trigger && {
    State: trigger.state, When: when(trigger.source), "Next run": date(trigger.next_ms), Owner: trigger.owner, Overlap: trigger.overlap,
    Runs: `${number(trigger.fired)} submitted, ${trigger.queued} queued, ${number(trigger.skipped)} skipped`, Command: html`<code>${typed(trigger.spec.argv)}</code>`,
  };
  return html`
    <section class="card">
      <header class="wrap"><h1 class="grow">${name}</h1><a class="quiet" href="#/triggers">All triggers</a>
        ${trigger && may("user") && [trigger.state === "paused" ? button("resume", "Resume") : button("pause", "Pause"), button("fire", "Run now")]}</header>
      ${[problem, refusal, trigger?.warning].filter(Boolean).map((text) => html`<p class="problem">${text}</p>`)}
      ${trigger && html`
        <dl class="facts">${Object.entries(facts).map(([label, fact]) => html`<div><dt>${label}</dt><dd>${fact}</dd></div>`)}</dl>
        <${Table} titles=${["Task", "Due", "Cause", "Result"]}>${trigger.runs.map((run) => html`
          <tr key=${run.task}><td>${run.task}</td><td>${date(run.time_ms)}</td><td>${run.cause}</td><td><${Result} run=${run} /></td></tr>`)}<//>`}
      <footer><${Command}>${shell("raftos trigger show", name)}<//></footer>
    </section>`;
}
