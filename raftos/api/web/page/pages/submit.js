// The form that submits a task, empty or filled with the definition of an earlier one.

import { Back, Said, html, number, to, typed, useRef, useState } from "../lib.js";
import { command, useAnswer } from "../live.js";
import { allowLeaving, useLeaveQuestion } from "../unsaved.js";
import { ownManifest } from "./job-files.js";

const MAX_COUNT = 1000;
const BLANK = { spec: {}, program: [], env: [], items: [], count: null };

const newKey = () => `dashboard-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(16)}`;

const randomSecret = () => [...crypto.getRandomValues(new Uint8Array(32))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

/** The bytes of a size such as "1GiB" or "500 MB". */
function bytesOf(text) {
  const [, amount, prefix, binary] = text.trim().match(/^(\d+(?:\.\d+)?) *(?:([KMGT])(i)?)?B$/i) ?? [];
  if (!amount) throw new Error(`The memory “${text}” is no size. Write it like "512MiB" or "2GiB".`);
  return Math.round(amount * (binary ? 1024 : 1000) ** (prefix ? "KMGT".indexOf(prefix.toUpperCase()) + 1 : 0));
}

function optionsOf(text) {
  const options = JSON.parse(text?.trim() || "{}");
  if (options?.constructor !== Object) throw new Error("The other options must be a JSON object.");
  const needs = options.spec?.needs;
  if (typeof needs?.memory === "string") needs.memory = bytesOf(needs.memory);
  return options;
}

export function Resubmit({ id }) {
  const { answer, problem } = useAnswer("tasks/definition", { id });
  if (answer && answer.count <= MAX_COUNT) return html`<${Submit} from=${answer} />`;
  const bad = answer ? `This array has ${number(answer.count)} tasks, and the form submits at most ${number(MAX_COUNT)}. Use the command line.` : problem;
  return html`<section class="card pane"><header><${Back} page="tasks" /><h2>Run a command</h2></header><${Said} said=${bad && { bad }} /></section>`;
}

export function Submit({ from = BLANK }) {
  const [said, setSaid] = useState(null), [edited, setEdited] = useState(false), [isDirty, setDirty] = useState(false), [busy, setBusy] = useState(false);
  useLeaveQuestion(isDirty ? "Discard the command that you have not run?" : null);
  const key = useRef(null); // Kept until the form changes, so that a retry after a lost response submits once.
  const { spec: { argv: _, job, needs: { cpu = 1000, ...needs } = {}, where: { node, ...where } = {}, ...spec }, program, env, items, count, ...options } = from;
  // `raftos run` sets this itself, so the user cannot know its value.
  const [ownEnv] = useState(() => ({ RAFTOS_JOB_SECRET: job && options.together ? randomSecret() : null }));
  const isOwn = (name) => Object.hasOwn(ownEnv, name) && Boolean(ownEnv[name]);
  const go = async (event) => {
    event.preventDefault();
    const form = new FormData(event.target), size = Number(form.get("count"));
    const nodeName = form.get("node").trim();
    setBusy(true);
    try {
      const other = optionsOf(form.get("options"));
      if (edited && !form.get("line").trim()) throw new Error("Enter a command.");
      const argv = edited ? ["sh", "-c", form.get("line")] : program;
      const ownJob = job && { job: { ...job, manifest: await ownManifest(job.manifest, spec.env ?? {}, other.team) } };
      const done = await command("tasks/submit", {
        key: key.current ??= newKey(),
        ...other,
        ...(items.length ? { items } : size > 1 || count ? { count: size } : {}),
        spec: {
          ...other.spec,
          argv,
          ...ownJob,
          env: { ...Object.fromEntries(env.map((name) => [name, isOwn(name) ? ownEnv[name] : form.get(`env.${name}`)])), ...other.spec?.env },
          needs: { ...other.spec?.needs, cpu: Math.round(Number(form.get("cpu")) * 1000) },
          where: { ...other.spec?.where, ...(nodeName ? { node: nodeName } : {}) },
        },
      });
      allowLeaving();
      location.hash = to("tasks", done.id);
    } catch (error) {
      setSaid({ bad: error instanceof SyntaxError ? `The other options are not valid JSON: ${error.message}` : error.message });
    }
    setBusy(false);
  };
  // An edited command runs in a shell, which would execute the items that replace its placeholders.
  const fixed = items.length > 0 || Boolean(job?.role?.endsWith("_driver"));
  const index = spec.env?.RAFTOS_TASK_INDEX;
  return html`
    <form class="card pane form" onSubmit=${go} onInput=${() => { key.current = null; setDirty(true); }}>
      <header><${Back} page="tasks" /><h2>Run a command</h2></header>
      <label><span>Command</span><textarea name="line" rows="2" required autofocus spellcheck="false" readonly=${fixed} placeholder="python3 train.py" defaultValue=${typed(program)} onInput=${() => setEdited(true)}></textarea>
        <small>${items.length ? "Runs once for each of the original items." : fixed ? "Submits the original work." : "In shell syntax."}</small></label>
      <label><span>Number of tasks</span><input name="count" type="number" required min="1" max=${MAX_COUNT} readonly=${fixed || Boolean(index)} defaultValue=${count ?? 1} /><small>${index ? `It keeps the index ${index}` : "Each task gets its index"} in RAFTOS_TASK_INDEX.</small></label>
      <label><span>Cores</span><input name="cpu" type="number" required min="0" step="any" defaultValue=${cpu / 1000} /></label>
      <label><span>Node</span><input name="node" placeholder="any node" defaultValue=${node} /></label>
      ${env.filter((name) => !isOwn(name)).map((name) => html`<label><span>${name}</span><input name=${`env.${name}`} required autocomplete="off" /><small>Enter the value again: the cluster never reveals environment values.</small></label>`)}
      ${from !== BLANK && html`<label><span>Other options</span><textarea name="options" rows="8" spellcheck="false" defaultValue=${JSON.stringify({ spec: { ...spec, needs, where }, ...options }, null, 2)}></textarea></label>`}
      <${Said} said=${said} /><button class="button" disabled=${busy}>Run</button>
    </form>`;
}
