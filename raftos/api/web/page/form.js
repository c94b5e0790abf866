// Form fields, and the state of a request that the user started.

import { Said, html, useState } from "./lib.js";

/** `run(action)` awaits an action, which returns the text of its success, or a list of that and warnings. `changes` counts the actions. */
export function useAction() {
  const [said, setSaid] = useState(null);
  const [busy, setBusy] = useState(false);
  const [changes, setChanges] = useState(0);
  const run = async (action) => {
    setBusy(true);
    try {
      const [ok, ...warnings] = [await action()].flat();
      setSaid(ok ? { ok, warnings } : null);
    } catch (error) {
      setSaid({ bad: error.message });
    }
    setBusy(false);
    setChanges((count) => count + 1);
  };
  return { run, busy, changes, message: html`<${Said} said=${said} />` };
}

/** `submit(values)` is an action. The form is emptied if it returns a text. */
export function Form({ title, button, action, submit, onInput, children }) {
  const send = (event) => {
    event.preventDefault();
    const form = event.target;
    action.run(async () => {
      const result = await submit(Object.fromEntries(new FormData(form)));
      if (result) form.reset();
      return result;
    });
  };
  return html`
    <form class="card form" onSubmit=${send} onInput=${onInput}>
      <h2>${title}</h2>
      ${children}
      <button class="button" disabled=${action.busy}>${button}</button>
    </form>`;
}

/**
 * Gives the form `view` the `base` on which the user's edit rests. That follows `latest` until `onInput` is called.
 * A later change is shown in `conflict`, and only the user's choice replaces the base.
 */
export function Editor({ latest, view: View, ...rest }) {
  const [edited, setEdited] = useState(null);
  const [resets, setResets] = useState(0);
  const base = edited?.base ?? latest;
  const shown = edited?.shown ?? latest;
  const takeTheirs = () => {
    setEdited(null);
    setResets(resets + 1);
  };
  const removal = html`
    <div role="alert">
      <p class="problem">Another client has removed this, so your edit cannot be saved.</p>
      <button type="button" class="quiet" onClick=${takeTheirs}>Discard my edit</button>
    </div>`;
  const change = html`
    <div role="alert">
      <p class="problem">Another client has changed this, as the table shows. Your edit is still here.</p>
      <button type="button" class="quiet" onClick=${takeTheirs}>Take theirs</button>
      <button type="button" class="quiet" onClick=${() => setEdited({ base: latest, shown })}>Keep mine</button>
    </div>`;
  const conflict = JSON.stringify(base) !== JSON.stringify(latest) && (latest ? change : removal);
  const onInput = () => latest && setEdited({ base, shown });
  return html`<${View} key=${JSON.stringify([resets, shown])} base=${base} shown=${shown} onInput=${onInput}
    conflict=${conflict} ...${rest} />`;
}

export const Field = ({ label, hint, tag = "input", ...input }) => html`
  <label>
    <span>${label}</span>
    <${tag} autocomplete="off" spellcheck=${false} ...${input} />
    ${hint && html`<small>${hint}</small>`}
  </label>`;

/** `options` maps each value to its text. */
export const Select = ({ label, value, set, options }) => html`
  <select aria-label=${label} value=${value} onChange=${(event) => set(event.target.value)}>
    ${[...options].map(([key, text]) => html`<option value=${key}>${text}</option>`)}
  </select>`;

/** A form's field for one of the texts `options`. */
export const Choice = ({ label, name, options, initial, hint, onChange }) => html`
  <label>
    <span>${label}</span>
    <select name=${name} onChange=${onChange}>
      ${options.map((each) => html`<option key=${each} defaultSelected=${each === initial}>${each}</option>`)}
    </select>
    ${hint && html`<small>${hint}</small>`}
  </label>`;

export const RoleField = ({ role = "user", roles = ["viewer", "user", "operator", "admin"] }) =>
  html`<${Choice} label="Role" name="role" options=${roles} initial=${role} />`;

/** A button that asks `question` before it runs `remove`. */
export const Remove = ({ action, label = "Delete", name, question, remove }) => html`
  <button class="quiet danger" aria-label=${`${label} ${name}`} disabled=${action.busy}
    onClick=${() => confirm(question) && action.run(remove)}>${label}</button>`;

/** The entries of a text with one per line, or with another separator. */
export const entriesOf = (text, separator = "\n") =>
  text
    .split(separator)
    .map((each) => each.trim())
    .filter(Boolean);
