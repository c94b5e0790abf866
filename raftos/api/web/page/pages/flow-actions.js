// Retries or cancels a run as a whole. A driver task submits the new steps, after it has verified the run.

import { Said, html, useState } from "../lib.js";
import { command, may, me, query, worksFor } from "../live.js";
import { useMaySubmit } from "./work-rights.js";

// As in raftos/client/flows.
const EMPTY_JOB = "0aa1171c522c8be2a201f975f0a77b69088795787acb40fbede29c4ecfdd2876";
const RECORD_TTL_MS = 30 * 86_400_000;

export const isOpen = (task) => ["pending", "assigned", "running"].includes(task?.state);
export const canRetry = (step) => ["failed", "cancelled", "expired"].includes(step.state);
export const driversOf = (run) => ({ name: `flow-${run.id}`, owner: run.owner });
export const stepsOf = (run) => ({
  kind: "step",
  search: `flow/${run.manifest}`,
  owner: run.owner,
  limit: 1000,
});

const openTasks = async (filter) =>
  (await query("tasks/submissions", { ...filter, consistency: null })).items.filter(isOpen);
const ignoreConflict = (error) => (error.status === 409 ? null : Promise.reject(error));

async function cancel(run, steps) {
  const stop = ({ id }) => command("tasks/cancel", { id }).catch(ignoreConflict);
  for (let left = 10, drivers; left && (drivers = await openTasks(driversOf(run))).length; left -= 1) {
    await Promise.all([...drivers.map(stop), new Promise((resolve) => setTimeout(resolve, 1000))]);
  }
  const shown = steps.map((step) => step.row).filter(isOpen);
  for (const task of [...(await openTasks(stepsOf(run))), ...shown.reverse()]) await stop(task);
  if (steps.some((step) => step.state === "unsubmitted")) {
    const key = `.flows/${run.path}`;
    const stored = await query("kv/get", { key, consistency: null });
    const record = { ...JSON.parse(stored.value), cancelled: true };
    const value = JSON.stringify(record);
    await command("kv/put", { key, value, ttl_ms: RECORD_TTL_MS, expect_revision: stored.revision });
  }
}

/** Only a login can restart a task, which keeps its checkpoints. */
async function retry(run, steps) {
  const retried = [];
  for (const { task: id, after } of steps.filter((step) => step.row && canRetry(step))) {
    const awaited = (await query("tasks/show", { id })).after;
    if (after.some((step) => step.state !== "succeeded")) continue;
    if (!awaited.every((task) => after.some((step) => step.task === task))) continue;
    while ((await command("tasks/retry", { id })).more);
    retried.push(id);
  }
  // Others may be able to write the record, so it must not name a variable or a file.
  const [secrets, secret_files] = [run.driver.secrets, run.driver.secret_files].map((named) =>
    Object.fromEntries(Object.values(named).map((name, at) => [`FLOW_SECRET_${at}`, name])),
  );
  const manifest = `/.jobs/${run.path.split("/")[0]}/staged/${EMPTY_JOB}`;
  const job = { manifest, role: "flow_driver", run: run.id, retried };
  const placement = { needs: { cpu: 0 }, where: { cli: "yes", launcher: "yes" }, lost_after_ms: 300_000 };
  const spec = { argv: [], job, access: "user", secrets, secret_files, ...placement };
  const team = worksFor(run.owner) ? run.owner : undefined;
  await command("tasks/submit", { spec, name: driversOf(run).name, team });
}

export function FlowActions({ run, steps, isRunning }) {
  const [said, setSaid] = useState(null);
  const maySubmit = useMaySubmit();
  const act = (action) => {
    setSaid({ ok: "Sending …" });
    action(run, steps).then(
      () => setSaid(null),
      (error) => setSaid({ bad: error.message }),
    );
  };
  const isOwn = may("user") && (run.owner === me.value.name || worksFor(run.owner));
  const ask = () => confirm(`Cancel all unfinished steps of ${run.name}?`) && act(cancel);
  const button = isRunning
    ? (isOwn || may("operator")) && html`<button class="quiet danger" onClick=${ask}>Cancel</button>`
    : isOwn &&
      maySubmit &&
      run.driver &&
      !run.succeeded &&
      steps.some(canRetry) &&
      html`<button class="quiet" onClick=${() => act(retry)}>Retry</button>
        <small>It uses this run's scripts and its versions of the inputs.</small>`;
  return html`${!said?.ok && button}<${Said} said=${said} />`;
}
