// The table of nodes, with their free capacity and labels.

import { amount, bytes, html, labels, to, useFilter } from "../lib.js";
import { status, useAnswer } from "../live.js";
import { Filter, ResultTable } from "../table.js";
import { Node } from "./node.js";

const { compare } = new Intl.Collator("en", { numeric: true });
/** The labels that every node sets itself. The node's page shows them. */
const BUILT_IN =
  /^(launcher(_v\d+)?|uv|cli|arch|tmux|enforces|memory_limit|disk_encrypted|private_uids|volume_root)$/;

const isLost = (state) => state === "down" || state === "unreachable";

function stateOf({ state, drain, leaving }) {
  const text = [state, drain && "drained", leaving && "leaving"].filter(Boolean).join(", ");
  return isLost(state) ? html`<b class="problem">${text}</b>` : text;
}

export const Nodes = ({ rest }) => (rest[0] ? html`<${Node} rest=${rest} />` : html`<${List} />`);

function List() {
  const [text, setText] = useFilter("node");
  const agents = useAnswer("agents/list", {}, "agents.");
  const reserved = useAnswer("tasks/reservations", {}, "tasks.").answer?.nodes;
  const byName = new Map(agents.answer?.items.map((agent) => [agent.name, agent]));
  const nodes = status.value?.nodes.map((node) => ({ ...node, agent: byName.get(node.name) }));
  const free =
    (resource) =>
    ({ name, agent, state }) => {
      const total = agent?.capacity[resource];
      if (!total || !reserved || isLost(state)) return null;
      const left = Math.max(0, total - (reserved[name]?.[resource] ?? 0));
      return `${resource === "cpu" ? left / 1000 : amount(resource, left)} of ${amount(resource, total)}`;
    };
  const ownLabels = ({ agent }) =>
    labels(Object.fromEntries(Object.entries(agent?.labels ?? {}).filter(([name]) => !BUILT_IN.test(name))));
  const columns = {
    Node: ({ name }) => html`<a href=${to("nodes", name)}>${name}</a>`,
    Role: (node) => node.role,
    State: stateOf,
    "Free CPU": free("cpu"),
    "Free memory": free("memory"),
    "Free GPUs": free("gpu"),
    "Free disk": ({ load }) =>
      load?.disk_total_bytes && `${bytes(load.disk_free_bytes)} of ${bytes(load.disk_total_bytes)}`,
    Labels: (node) => ownLabels(node) || null,
  };
  const matches = ({ name, agent }) => labels({ node: name, ...agent?.labels }).includes(text.trim());
  const answer = nodes && { items: nodes.sort((a, b) => compare(a.name, b.name)) };
  return html`
    <section class="card">
      <header><h1>Nodes</h1><${Filter} label="Name or label" value=${text} set=${setText} /></header>
      <${ResultTable} found=${{ answer, problem: agents.problem }} columns=${columns} filter=${matches}
        empty="No node matches" />
      <p class="hint">Free CPU, memory and GPUs are what running tasks have not reserved.</p>
    </section>`;
}
