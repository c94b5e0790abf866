// The form that submits a task, empty or filled with the definition of an earlier one.

import { Back, Said, html, number, to, typed, useRef, useState } from "../lib.js";
import { command, useAnswer } from "../live.js";
import { allowLeaving, useLeaveQuestion } from "../unsaved.js";
import { optionsOf } from "./copy-options.js";
import { prepareCopy } from "./job-files.js";
import { TeamField } from "./work-rights.js";

const MAX_COUNT = 1000;
const BLANK = { spec: {}, program: [], env: [], items: [], count: null };

const newKey = () => `dashboard-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(16)}`;

const randomSecret = () => [...crypto.getRandomValues(new Uint8Array(32))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

export function Resubmit({ id }) {
  const { answer, problem } = useAnswer("tasks/definition", { id });
  const isUpdate = useAnswer("tasks/show", { id }).answer?.job?.batch?.mode === "update" && !id.includes(".");
  if (answer && answer.count <= MAX_COUNT) return html`<${Submit} id=${id} from=${answer} isUpdate=${isUpdate} />`;
  const bad = answer ? `This array has ${number(answer.count)} tasks, and the form submits at most ${number(MAX_COUNT)}. Use the command line.` : problem;
  return html`<section class="card pane"><header><${Back} page="tasks" /><h2>Run a command</h2></header><${Said} said=${bad && { bad }} /></section>`;
}

export function Submit({ id, from = BLANK, isUpdate }) {
  const [said, setSaid] = useState(null), [edited, setEdited] = useState(false), [isDirty, setDirty] = useState(false), [busy, setBusy] = useState(false);
  useLeaveQuestion(isDirty ? "Discard the command that you have not run?" : null);
  const request = useRef(null); // Kept until the form changes, so that a retry after a lost response submits once.
  const { spec: { argv, job, needs: { cpu = 1000, ...needs } = {}, where: { node, ...where } = {}, ...spec }, program, env, items, count, team, ...options } = from;
  // `raftos run` sets this itself, so the user cannot know its value.
  const [ownEnv] = useState(() => ({ RAFTOS_JOB_SECRET: job && options.together ? randomSecret() : null }));
  const isOwn = (name) => Object.hasOwn(ownEnv, name) && Boolean(ownEnv[name]);
  const typedVariables = env.filter((name) => !isOwn(name));
  /** The body of `tasks.submit`, or null if there is nothing to run. */
  const requestOf = async (form) => {
    const other = optionsOf(form.get("options"), typedVariables);
    const line = edited || !id ? form.get("line") : null;
    if (line?.trim() === "") throw new Error("Enter a command.");
    const nodeName = form.get("node").trim();
    const owner = form.get("team") || undefined;
    let work = {
      items,
      spec: {
        ...other.spec,
        argv: id ? argv : ["sh", "-c", line],
        job,
        env: { ...Object.fromEntries(env.map((name) => [name, isOwn(name) ? ownEnv[name] : form.get(`env.${name}`)])), ...other.spec?.env },
        needs: { ...other.spec?.needs, cpu: Math.round(Number(form.get("cpu")) * 1000) },
        where: { ...other.spec?.where, ...(nodeName ? { node: nodeName } : {}) },
      },
    };
    if (id) work = await prepareCopy({ ...work, id, line, name: other.name, team: owner, together: other.together });
    if (!work.spec) return null;
    const size = Number(form.get("count") ?? count ?? 1);
    const array = work.items.length ? { items: work.items } : size > 1 || count ? { count: size } : {};
    return { key: newKey(), ...other, ...array, team: owner, spec: work.spec };
  };
  const go = async (event) => {
    event.preventDefault();
    setBusy(true);
    try {
      request.current ??= await requestOf(new FormData(event.target));
      if (request.current) {
        const done = await command("tasks/submit", request.current);
        allowLeaving();
        location.hash = to("tasks", done.id);
      } else setSaid({ ok: "Every item is up to date, so nothing was submitted." });
    } catch (error) {
      if (error.status < 500) request.current = null;
      setSaid({ bad: error.message });
    }
    setBusy(false);
  };
  const isDriver = Boolean(job?.role?.endsWith("_driver"));
  const commandHint = isDriver ? "It cannot change, because this task only submits other work."
    : items.length ? "In shell syntax. {} stands for each item." : "In shell syntax.";
  // The member replaces the root of the stored inputs, so an edit of it would be ignored.
  const { RAFTOS_JOB_INPUTS: inputsRoot, ...knownEnv } = spec.env ?? {};
  const index = spec.env?.RAFTOS_TASK_INDEX;
  const countHint = items.length ? "One task runs for each item." : `${index ? `It keeps the index ${index}` : "Each task gets its index"} in RAFTOS_TASK_INDEX.`;
  const storedInputs = job?.each_file && !index ? `the files that match ${job.each_file} now` : "today's versions of its stored inputs";
  return html`
    <form class="card pane form" onSubmit=${go} onInput=${() => { request.current = null; setDirty(true); }}>
      <header><${Back} page="tasks" /><h2>Run a command</h2></header>
      ${inputsRoot && html`<p class="hint">The copy runs the original's script on ${storedInputs}.${isUpdate && " It skips the items that are up to date."}</p>`}
      <label><span>Command</span><textarea name="line" rows="2" required autofocus spellcheck="false" disabled=${isDriver} placeholder="python3 train.py" defaultValue=${typed(program)} onInput=${() => setEdited(true)}></textarea>
        <small>${commandHint}</small></label>
      ${!job?.each_file && html`<label><span>Number of tasks</span><input name="count" type="number" required min="1" max=${MAX_COUNT} disabled=${isDriver || items.length > 0 || Boolean(index)} defaultValue=${count ?? 1} /><small>${countHint}</small></label>`}
      <${TeamField} initial=${team} />
      <label><span>Cores</span><input name="cpu" type="number" required min="0" step="any" defaultValue=${cpu / 1000} /></label>
      <label><span>Node</span><input name="node" placeholder="any node" defaultValue=${node} /></label>
      ${typedVariables.map((name) => html`<label><span>${name}</span><input name=${`env.${name}`} required autocomplete="off" /><small>Enter the value again: the cluster never reveals environment values.</small></label>`)}
      ${from !== BLANK && html`<label><span>Other options</span><textarea name="options" rows="8" spellcheck="false" defaultValue=${JSON.stringify({ spec: { ...spec, env: knownEnv, needs, where }, ...options }, null, 2)}></textarea></label>`}
      <${Said} said=${said} /><button class="button" disabled=${busy}>Run</button>
    </form>`;
}
