// Opens, lists and closes sessions. Apps are never served under the dashboard's origin, so connecting needs the CLI.

import { Said, amount, date, html, shell, to, useState } from "../lib.js";
import { command, useAnswer } from "../live.js";
import { ResultTable } from "../table.js";
import { mayStop, useMaySubmit } from "./work-rights.js";

const share = ({ cpu, memory, gpu }) => [amount("cpu", cpu), amount("memory", memory), gpu && `${gpu} GPU`].filter(Boolean).join(", ");
const Field = ({ label, ...input }) => html`<label><span>${label}</span><input type="number" required step="any" min="0" ...${input} /></label>`;

export function Sessions({ rest: [copied] }) {
  const [closed, setClosed] = useState(false), [said, setSaid] = useState();
  const found = useAnswer("sessions/list", { closed }, ["tasks.", "sessions.", "usage."]);
  const maySubmit = useMaySubmit();
  const close = (id) => confirm(`Close session ${id} and kill its processes?`)
    && command("tasks/cancel", { id }).then(() => setSaid(), (error) => setSaid({ bad: error.message }));
  return html`
    <section class="card">
      <header class="wrap"><h1 class="grow">Sessions</h1><label><input type="checkbox" onChange=${(event) => setClosed(event.target.checked)} /> Show closed</label></header>
      <${Said} said=${said} />
      <${ResultTable} found=${found} empty="No open sessions" hint="raftos session open" columns=${{
        Session: (each) => html`<a href=${to("tasks", each.id)}><b>${each.id}</b></a> ${each.app}`,
        State: (each) => each.state,
        Owner: (each) => each.owner,
        Node: (each) => each.node,
        Share: (each) => share(each.needs),
        Closes: (each) => date(each.closes_ms || null),
        Details: (each) => (each.state === "running" ? html`<code>${shell(`raftos session ${each.app === "shell" ? "attach" : "forward"}`, each.id)}</code>` : each.reason),
        Action: (each) => mayStop(each.owner) && ["pending", "running"].includes(each.state) && html`<button class="button" onClick=${() => close(each.id)}>Close</button>`,
      }} />
    </section>
    ${maySubmit && (copied ? html`<${OpenLike} key=${copied} id=${copied} />` : html`<${Open} />`)}`;
}

function OpenLike({ id }) {
  const { answer, problem } = useAnswer("sessions/show", { id });
  return answer ? html`<${Open} like=${answer} />` : html`<${Said} said=${problem && { bad: problem }} />`;
}

function Open({ like: { app: first, needs } = { needs: { cpu: 1000, memory: 2 ** 30 } } }) {
  const [said, setSaid] = useState(), [busy, setBusy] = useState(false);
  const open = (event) => {
    event.preventDefault();
    const form = new FormData(event.target), scaled = (name, unit) => Math.round(Number(form.get(name)) * unit);
    setBusy(true);
    command("sessions/open", {
      app: form.get("app"), duration_ms: scaled("hours", 3_600_000), idle_ms: scaled("idle", 60_000), unenforced: form.has("unenforced"),
      needs: { cpu: scaled("cpu", 1000), memory: scaled("memory", 2 ** 30), gpu: scaled("gpu", 1) || undefined },
    }).then(({ id }) => setSaid({ ok: `Opened session ${id}.` }), (error) => setSaid({ bad: error.message })).finally(() => setBusy(false));
  };
  return html`
    <form class="card form" onSubmit=${open}>
      <header><h2>New session</h2></header>
      <label><span>App</span><select name="app">${["shell", "jupyter", "desktop"].map((app) => html`<option defaultSelected=${app === first}>${app}</option>`)}</select></label>
      <${Field} label="Cores" name="cpu" defaultValue=${needs.cpu / 1000} /><${Field} label="Memory in GiB" name="memory" defaultValue=${needs.memory / 2 ** 30} />
      <${Field} label="GPUs" name="gpu" step="1" defaultValue=${needs.gpu ?? 0} /><${Field} label="Hours" name="hours" defaultValue="4" />
      <${Field} label="Idle minutes (0: no limit)" name="idle" defaultValue="0" />
      <label><span>Allow unenforced limits</span><input type="checkbox" name="unenforced" /></label>
      <${Said} said=${said} /><button class="button" disabled=${busy}>Open</button>
    </form>`;
}
