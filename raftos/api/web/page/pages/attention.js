// The overview's list of problems. Each names its object, its cause and the next step.

import { Icon, html, to } from "../lib.js";
import { status, useAnswer } from "../live.js";

const MAX_WORK = 5;
/** Alarms that the overview's heading reports, and those that name no object. */
const IN_HEADING = ["DOWN", "NO_SPARE", "NO_QUORUM"];
const UNNAMED = { SERVICE_DOWN: "service", TRIGGER_FAILED: "trigger" };

/** Whether a wait ends without anyone's help. */
const isInTurn = (reason) => /^(waits for )?(free capacity|its retry)| to succeed$/.test(reason);
const isSkipped = (task) => task.reason?.includes("which it waited for");
const link = (name, ...place) => html`<a href=${to(...place)}>${name}</a>`;
/** Renders the `commands` in a message as code. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

function alarmProblem({ alarm, node, message }) {
  const [cause, ...remedy] = message.split("; ");
  return {
    subject: html`${alarm} ${node && link(node, "nodes", node)}`,
    cause: withCode(cause),
    next: withCode(remedy.join("; ") || `see ${alarm} in the manual's page of alarms`),
  };
}

function serviceProblem({ name, state, healthy, desired, waits_for, failure }) {
  if (healthy >= desired || (state === "updating" && !waits_for && !failure)) return null;
  const health = healthy ? `has ${healthy} of ${desired} healthy instances` : "has no healthy instance";
  const cause = waits_for
    ? `It waits for ${waits_for}`
    : failure
      ? `Last failure: ${failure.reason}`
      : `It is ${state}`;
  return {
    kind: "service",
    subject: html`Service ${link(name, "services", name)}`,
    cause: `${health}. ${cause}`,
    next: waits_for
      ? "provide what it needs, or update it"
      : "open it to read its output, then update it or roll it back",
  };
}

function triggerProblem({ name, failing, warning, last }) {
  const isBlocked = last?.state === "pending" && last.reason && !isInTurn(last.reason);
  if (!failing && !isBlocked) return null;
  return {
    kind: "trigger",
    subject: html`Trigger ${link(name, "triggers", name)}`,
    cause: [warning, isBlocked ? `its run ${last.reason}` : last?.reason].filter(Boolean).join("; "),
    next: "open it to see its runs and their output",
  };
}

const taskSubject = (task) =>
  html`${task.kind[0].toUpperCase() + task.kind.slice(1)} ${link(task.name, "tasks", task.id)}`;

const waitingProblem = (task) => ({
  subject: taskSubject(task),
  cause: `waits for ${task.waits_for}`,
  next: "add such a node or raise the limit, or open it to cancel it",
});

const failureProblem = (task) => ({
  subject: taskSubject(task),
  cause: task.states
    ? `${task.states.failed} of its tasks failed`
    : `failed: ${task.reason ?? "see its output"}`,
  next: "open it to read the output and run it again",
});

/** The latest submission of each kind, name and owner. */
function distinct(tasks) {
  const seen = new Set();
  const isNew = ({ kind, name, owner }) => seen.size < seen.add(`${kind} ${owner} ${name}`).size;
  return tasks.filter(isNew).slice(0, MAX_WORK);
}

const useItems = (name, fields, topics) => useAnswer(name, fields, topics).answer?.items ?? [];
const useFailed = (kind) =>
  useItems("tasks/submissions", { state: "failed", kind, limit: 20 }, "tasks.ended");

export function Attention({ isHeadingOk }) {
  const services = useItems("services/list", {}, ["services.", "agents.", "poll"]);
  const triggers = useItems("triggers/list", {}, ["triggers.", "poll"]);
  const pending = useItems("tasks/submissions", { state: "pending", limit: 200 }, "poll");
  const failed = [...useFailed("step"), ...useFailed("job"), ...useFailed("task")].filter(
    (task) => !isSkipped(task),
  );
  const isBlocked = (task) =>
    !["service", "trigger"].includes(task.kind) && task.waits_for && !isInTurn(task.waits_for);
  const work = [
    ...services.map(serviceProblem),
    ...triggers.map(triggerProblem),
    ...distinct(pending.filter(isBlocked)).map(waitingProblem),
    ...distinct(failed.sort((a, b) => b.since_ms - a.since_ms)).map(failureProblem),
  ].filter(Boolean);
  const isReported = ({ alarm }) =>
    (!isHeadingOk && IN_HEADING.includes(alarm)) || work.some(({ kind }) => kind && kind === UNNAMED[alarm]);
  const problems = [...status.value.alarms.filter((alarm) => !isReported(alarm)).map(alarmProblem), ...work];
  if (!problems.length) return null;
  return html`
    <section class="card attention" aria-label="Needs attention">
      <header><h2>Needs attention</h2></header>
      ${problems.map(
        ({ subject, cause, next }) => html`
        <div class="alarm">
          <${Icon} name="warn" /><p><strong>${subject}</strong> ${cause}<small>Next: ${next}.</small></p>
        </div>`,
      )}
    </section>`;
}
