// The form that submits a task, empty or filled with the definition of an earlier one.

import { Back, Said, html, number, to, typed, useRef, useState } from "../lib.js";
import { command, useAnswer } from "../live.js";

const MAX_COUNT = 1000;
const BLANK = { spec: { argv: [] }, env: [], items: [], count: null };

const newKey = () => `dashboard-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(16)}`;

const randomSecret = () => [...crypto.getRandomValues(new Uint8Array(32))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

export function Resubmit({ id }) {
  const definition = useAnswer("tasks/definition", { id });
  const shown = useAnswer("tasks/show", { id });
  const answer = shown.answer && definition.answer;
  const problem = definition.problem ?? shown.problem;
  if (answer && answer.count <= MAX_COUNT) return html`<${Submit} from=${answer} commit=${shown.answer.commit} />`;
  const bad = answer ? `This array has ${number(answer.count)} tasks, and the form submits at most ${number(MAX_COUNT)}. Use the command line.` : problem;
  return html`<section class="card pane"><header><${Back} page="tasks" /><h2>Run a command</h2></header><${Said} said=${bad && { bad }} /></section>`;
}

export function Submit({ from = BLANK, commit }) {
  const [said, setSaid] = useState(null), [edited, setEdited] = useState(false);
  const key = useRef(null); // Kept until the form changes, so that a retry after a lost response submits once.
  const { spec: { argv, needs: { cpu = 1000, ...needs } = {}, where: { node, ...where } = {}, ...spec }, env, items, count, ...options } = from;
  // A job's launcher and manifest fetch its files and libraries, so they stay in front of an edited command.
  const launcher = argv[0] === "raftos-job" ? argv.slice(0, 2) : [];
  // `raftos run` sets these itself, so the user cannot know their values.
  const [ownEnv] = useState(() => ({ RAFTOS_GIT_COMMIT: commit, RAFTOS_JOB_SECRET: launcher.length && options.together ? randomSecret() : null }));
  const isOwn = (name) => Object.hasOwn(ownEnv, name) && Boolean(ownEnv[name]);
  const go = async (event) => {
    event.preventDefault();
    const form = new FormData(event.target), size = Number(form.get("count"));
    try {
      const other = JSON.parse(form.get("options") || "{}");
      const done = await command("tasks/submit", {
        key: key.current ??= newKey(),
        ...other,
        ...(items.length ? { items } : size > 1 || count ? { count: size } : {}),
        spec: {
          ...other.spec,
          argv: edited ? [...launcher, "sh", "-c", form.get("line")] : argv,
          env: { ...Object.fromEntries(env.map((name) => [name, isOwn(name) ? ownEnv[name] : form.get(`env.${name}`)])), ...other.spec?.env },
          needs: { ...other.spec?.needs, cpu: Math.round(Number(form.get("cpu")) * 1000) },
          where: { ...other.spec?.where, ...(form.get("node") ? { node: form.get("node") } : {}) },
        },
      });
      location.hash = to("tasks", done.id);
    } catch (error) {
      setSaid({ bad: error instanceof SyntaxError ? `The other options are not valid JSON: ${error.message}` : error.message });
    }
  };
  // An edited command runs in a shell, which would execute the items that replace its placeholders.
  const fixed = items.length > 0;
  return html`
    <form class="card pane form" onSubmit=${go} onInput=${() => { key.current = null; }}>
      <header><${Back} page="tasks" /><h2>Run a command</h2></header>
      <label><span>Command</span><textarea name="line" rows="2" required autofocus spellcheck="false" readonly=${fixed} placeholder="python3 train.py" defaultValue=${typed(argv.slice(launcher.length))} onInput=${() => setEdited(true)}></textarea>
        <small>${fixed ? "Runs once for each of the original items." : "In shell syntax."}</small></label>
      <label><span>Number of tasks</span><input name="count" type="number" required min="1" max=${MAX_COUNT} readonly=${fixed} defaultValue=${count ?? 1} /><small>Each task gets its index in RAFTOS_TASK_INDEX.</small></label>
      <label><span>Cores</span><input name="cpu" type="number" required min="0" step="any" defaultValue=${cpu / 1000} /></label>
      <label><span>Node</span><input name="node" placeholder="any node" defaultValue=${node} /></label>
      ${env.filter((name) => !isOwn(name)).map((name) => html`<label><span>${name}</span><input name=${`env.${name}`} required autocomplete="off" /><small>Enter the value again: the cluster never reveals environment values.</small></label>`)}
      ${from !== BLANK && html`<label><span>Other options</span><textarea name="options" rows="8" spellcheck="false" defaultValue=${JSON.stringify({ spec: { ...spec, needs, where }, ...options }, null, 2)}></textarea></label>`}
      <${Said} said=${said} /><button class="button">Run</button>
    </form>`;
}
