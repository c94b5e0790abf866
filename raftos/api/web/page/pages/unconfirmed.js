// Names the tasks that may still run on a node that is down, although the cluster has stopped or replaced them.

import { html } from "../lib.js";
import { useAnswer } from "../live.js";

/** The instances of all services that may still run. */
export const useLostInstances = () =>
  useAnswer("services/lost", {}, ["services.", "agents.", "tasks.ended"]).answer?.items ?? [];

/** One warning for each node of `tasks`. */
export function Unconfirmed({ tasks }) {
  const idsOn = (node) => tasks.filter((task) => task.node === node).map((task) => task.id);
  return [...new Set(tasks.map((task) => task.node))].map(
    (node) => html`
    <p class="problem" role="alert">${node} is down, and has not confirmed the end of ${idsOn(node).join(", ")},
      ${" "}which may still run. Start the node, or remove it if its host is gone.</p>`,
  );
}
