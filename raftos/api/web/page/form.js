// Form fields, and the state of a request that the user started.

import { Said, html, useState } from "./lib.js";

/** `run(action)` awaits an action, which returns the text of its success. `changes` counts the actions. */
export function useAction() {
  const [said, setSaid] = useState(null);
  const [busy, setBusy] = useState(false);
  const [changes, setChanges] = useState(0);
  const run = async (action) => {
    setBusy(true);
    try {
      const ok = await action();
      setSaid(ok ? { ok } : null);
    } catch (error) {
      setSaid({ bad: error.message });
    }
    setBusy(false);
    setChanges((count) => count + 1);
  };
  return { run, busy, changes, message: html`<${Said} said=${said} />` };
}

/** `submit(values)` is an action. The form is emptied if it returns a text. */
export function Form({ title, button, action, submit, children }) {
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
    <form class="card form" onSubmit=${send}>
      <h2>${title}</h2>
      ${children}
      <button class="button" disabled=${action.busy}>${button}</button>
    </form>`;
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

export const RoleField = ({ role = "user" }) => html`
  <label>
    <span>Role</span>
    <select name="role">
      ${["viewer", "user", "operator", "admin"].map((each) => html`<option selected=${each === role}>${each}</option>`)}
    </select>
  </label>`;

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
