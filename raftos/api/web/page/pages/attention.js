// The overview's list of problems. Each names its object, its cause and the next step.

import { Icon, html, since, to, useEffect, useState } from "../lib.js";
import { may, query, status, useAnswer } from "../live.js";
import { FLOW_PREFIX, runsOf, useRunStates } from "./flows.js";

const MAX_WORK = 5;
/** Alarms that the overview's heading reports, and those that name no object. */
const IN_HEADING = ["DOWN", "NO_SPARE", "NO_QUORUM"];
const UNNAMED = { SERVICE_DOWN: "service", TRIGGER_FAILED: "trigger" };
const DISMISSED = "raftos-dismissed";

/** Without those that count work which a policy may hide from the user. */
export const alarmsOf = ({ alarms }) => alarms.filter(({ alarm }) => may("operator") || !UNNAMED[alarm]);

const link = (name, ...place) => html`<a href=${to(...place)}>${name}</a>`;
/** Renders the `commands` in a message as code. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

function alarmProblem({ alarm, node, message }) {
  const [cause, ...remedy] = message.split("; ");
  return {
    subject: html`${alarm} ${node && link(node, "nodes", node)}`,
    cause: withCode(cause),
    next: withCode(remedy.join("; ") || `see “Alarms” in the manual, under ${alarm}`),
  };
}

const isLost = ({ state }) => ["down", "unreachable"].includes(state);
const isLostMember = (node) => node.role !== "agent" && isLost(node);

const agentProblem = ({ name, state }) => ({
  subject: html`Agent ${link(name, "nodes", name)}`,
  cause: `is ${state}, so it runs no new tasks`,
  next: withCode(
    `start it, or check its host and the network. If its host is gone, run \`raftos node remove ${name}\``,
  ),
});

/** The first few problems, and one entry for the number of the others. */
function shortened(problems, page) {
  if (problems.length <= MAX_WORK) return problems;
  const others = {
    subject: link(`${problems.length - MAX_WORK} more`, page),
    cause: "of this kind",
    next: "open the list to see them",
  };
  return [...problems.slice(0, MAX_WORK), others];
}

function memberProblem({ name, state }, hasQuorum) {
  const ifGone = hasQuorum
    ? `If its host is gone, add another and run \`raftos node remove ${name}\``
    : "If most members are permanently lost, see “Disaster recovery” in the manual";
  return {
    subject: html`Member ${link(name, "nodes", name)}`,
    cause: `is ${state}`,
    next: withCode(`repair it first. Start it, or check its host and the network. ${ifGone}`),
  };
}

/** Who began a drain, when and why, as far as that is known. */
export function drainText({ by, since_ms, reason, deadline_ms }) {
  const deadline = deadline_ms && `(deadline ${new Date(deadline_ms).toLocaleString()})`;
  const text = ["was drained", by && `by ${by}`, since_ms && since(since_ms), deadline].filter(Boolean);
  return text.join(" ") + (reason ? `: ${reason}` : "");
}

const drainProblem = ({ name, drain }) => ({
  subject: html`Node ${link(name, "nodes", name)}`,
  cause: drainText(drain),
  next: "when it is ready for tasks, open it and press Undrain",
});

/** A lost member may be the cause of a problem, and changing the work would then not help. */
function afterRepair(problem, lost) {
  if (!problem || !lost.length) return problem;
  const names = lost.map(({ name }) => name).join(", ");
  return { ...problem, next: `repair ${names} first. If this remains, ${problem.next}` };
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
  const isBlocked = last?.blocked;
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
  next: task.waits_for.includes("undrain")
    ? "undrain a node, or open the task to cancel it"
    : "add such a node or raise the limit, or open it to cancel it",
});

const causeOf = (task) =>
  task.states ? `${task.states.failed} of its tasks failed` : `failed: ${task.reason ?? "see its output"}`;

const failureProblem = (task) => ({
  id: `${task.id}@${task.since_ms}`,
  subject: taskSubject(task),
  cause: `${causeOf(task)} (${since(task.since_ms)})`,
  next: "open it to read the output and run it again",
});

function flowProblem(run, state, tasks, drivers) {
  const subject = html`Flow ${link(run.name, "flows", run.path)}`;
  const step = run.steps
    .map(({ task }) => tasks.get(task))
    .find((task) => task?.state === "failed" || task?.states?.failed);
  if (step) {
    const { id, cause } = failureProblem(step);
    return {
      id,
      subject,
      cause: html`step ${link(step.name, "tasks", step.id)} ${cause}`,
      next: run.driver ? "open the flow to retry it" : "open the flow for the command that retries it",
    };
  }
  const driver = drivers.find(({ name }) => name === `flow-${run.id}`);
  if (state !== "incomplete" || (driver && !["failed", "succeeded"].includes(driver.state))) return null;
  return { id: run.path, subject, cause: "is incomplete", next: "open it for the command that resumes it" };
}

/** The latest submission of each kind, name and owner. */
function distinct(tasks) {
  const seen = new Set();
  const isNew = ({ kind, name, owner }) => seen.size < seen.add(`${kind} ${owner} ${name}`).size;
  return tasks.filter(isNew);
}

const useItems = (...request) => useAnswer(...request).answer?.items ?? [];
const useFailed = (kind, limit = 20) =>
  useItems("tasks/submissions", { state: "failed", kind, limit }, "poll");

/** The failures after which no submission of the same kind, name and owner has succeeded. */
function useUnsolved(failures) {
  const [unsolved, setUnsolved] = useState([]);
  const recent = useItems("tasks/submissions", { state: "succeeded", limit: 100 }, "poll");
  const isSolved = async ({ id, kind, name, owner, since_ms }) => {
    const { items } = await query("tasks/submissions", { state: "succeeded", kind, name, owner, limit: 5 });
    return items.some((each) => each.state === "succeeded" && each.id - id > 0 && each.since_ms > since_ms);
  };
  const related = recent.filter(({ name }) => failures.some((task) => task.name === name));
  useEffect(() => {
    let isCurrent = true;
    const checks = failures.map((task) => isSolved(task).catch(() => false));
    Promise.all(checks).then((solved) => isCurrent && setUnsolved(failures.filter((_, at) => !solved[at])));
    return () => (isCurrent = false);
  }, [JSON.stringify([failures, related])]);
  return unsolved;
}

/** The latest run of each owner and name, if it has failed or is incomplete. */
function useFlowProblems() {
  const steps = [
    ...useItems("tasks/submissions", { kind: "step", limit: 200 }, "poll"),
    ...useFailed("step", 1000),
  ];
  const version = steps.map(({ id, state }) => id + state).join();
  const runs = runsOf(useItems("kv/list", { prefix: FLOW_PREFIX, limit: 1000 }, [], version));
  const drivers = useItems("tasks/submissions", { kind: "job", limit: 100 }, "poll");
  const tasks = new Map(steps.map((task) => [task.id, task]));
  const stateOf = useRunStates(undefined, [], version);
  return distinct(runs).map((run) => flowProblem(run, stateOf(run), tasks, drivers));
}

export function Attention({ isHeadingOk }) {
  const services = useItems("services/list", {}, ["services.", "agents.", "poll"]);
  const triggers = useItems("triggers/list", {}, ["triggers.", "poll"]);
  const pending = useItems("tasks/submissions", { state: "pending", limit: 200 }, "poll");
  const failed = [...useFailed("job"), ...useFailed("task")].filter(
    (task) => !task.skipped && !/^flow-[0-9a-f]{16}$/.test(task.name),
  );
  const unsolved = useUnsolved(distinct(failed.sort((a, b) => b.since_ms - a.since_ms)));
  const [dismissed, setDismissed] = useState(localStorage.getItem(DISMISSED)?.split(" ") ?? []);
  const dismiss = (id) => {
    localStorage.setItem(DISMISSED, [...dismissed.slice(-200), id].join(" "));
    setDismissed([...dismissed, id]);
  };
  const listed = (found, page = "tasks") =>
    shortened(
      found.filter((each) => each && !dismissed.includes(each.id)),
      page,
    );
  const isBlocked = (task) => task.blocked && !["service", "trigger"].includes(task.kind);
  const lost = status.value.nodes.filter(isLostMember);
  const work = [
    ...status.value.nodes.filter((node) => node.drain).map(drainProblem),
    ...services.map((service) => afterRepair(serviceProblem(service), lost)),
    ...triggers.map(triggerProblem),
    ...listed(distinct(pending.filter(isBlocked)).map((task) => afterRepair(waitingProblem(task), lost))),
    ...listed(useFlowProblems(), "flows"),
    ...listed(unsolved.map(failureProblem)),
  ].filter(Boolean);
  const isReported = ({ alarm }) =>
    (!isHeadingOk && IN_HEADING.includes(alarm)) || work.some(({ kind }) => kind && kind === UNNAMED[alarm]);
  const alarms = alarmsOf(status.value).filter((alarm) => !isReported(alarm));
  const hasQuorum = status.value.alarms.every(({ alarm }) => alarm !== "NO_QUORUM");
  const members = lost.map((member) => memberProblem(member, hasQuorum));
  const agents = status.value.nodes.filter((node) => node.role === "agent" && isLost(node)).map(agentProblem);
  const problems = [
    ...members,
    ...shortened(agents, "nodes"),
    ...[...alarms, ...(status.value.warnings ?? [])].map(alarmProblem),
    ...work,
  ];
  if (!problems.length) return null;
  return html`
    <section class="card attention" aria-label="Needs attention">
      <header><h2>Needs attention</h2></header>
      ${problems.map(
        ({ id, subject, cause, next }) => html`
        <div class="alarm">
          <${Icon} name="warn" /><p><strong>${subject}</strong> ${cause}<small>Next: ${next}.</small></p>
          ${id && html`<button class="quiet" onClick=${() => dismiss(id)}>Dismiss</button>`}
        </div>`,
      )}
    </section>`;
}
