// Access policies, with their grants, limits and principals. Only admins can open this page.

import { Editor, Field, Form, Remove, entriesOf, useAction } from "../form.js";
import { amount, html, lasted, to } from "../lib.js";
import { command, useAnswer } from "../live.js";
import { ResultTable } from "../table.js";

const BUILT_IN = ["unrestricted", "personal"];
const GRANTS =
  "One per line, like kv:PREFIX, files:/PATH, chat:ROOM, secret:PREFIX, service:PREFIX or tasks.";

const contentsOf = (policy) =>
  policy ? { read: policy.read, write: policy.write, rate: policy.rate } : null;

function limitsText({ limits = {}, rate }) {
  const text = (name, value) =>
    name === "session_ms" ? `sessions of ${lasted(value)}` : `${name} ${amount(name, value)}`;
  const parts = Object.entries(limits ?? {})
    .filter(([, value]) => value != null)
    .map((limit) => text(...limit));
  return [...parts, ...(rate ? [`${rate} requests/s`] : [])].join(", ") || null;
}

export function Policies({ rest: [chosen] }) {
  const action = useAction();
  const policies = useAnswer("access/policies", {}, "poll", action.changes);
  const isEditable = (each) => each.name === chosen && !BUILT_IN.includes(chosen);
  const policy = policies.answer?.items.find(isEditable);
  const remove = (name) => async () => {
    await command("access/remove_policy", { name });
    return `Removed the policy ${name}.`;
  };
  const columns = {
    Name: ({ name }) =>
      html`${BUILT_IN.includes(name) ? name : html`<a href=${to("policies", name)}>${name}</a>`}${
        name === policies.answer.default && " (default)"
      }`,
    Read: (each) => each.read.join(", ") || null,
    Write: (each) => (each.name === "unrestricted" ? "all but secrets" : each.write.join(", ") || null),
    Limits: limitsText,
    "Attached to": (each) => each.principals.join(", ") || null,
    Action: ({ name }) =>
      BUILT_IN.includes(name)
        ? null
        : html`
      <${Remove} action=${action} name=${name} question=${`Remove the policy ${name}?`} remove=${remove(name)} />`,
  };
  return html`
    <section class="card">
      <header><h1>Policies</h1>${policy && html`<a class="quiet" href=${to("policies")}>New policy</a>`}</header>
      <${ResultTable} found=${policies} columns=${columns} />
      ${action.message}
      <p class="hint">Attach a policy on the page of its <a href=${to("users")}>user</a>, or when you create a <a href=${to("tokens")}>token</a>. Detach it there too.</p>
    </section>
    ${
      policies.answer &&
      html`<${Editor} key=${chosen ?? ""} latest=${contentsOf(policy)} view=${PolicyForm} chosen=${chosen} action=${action} />`
    }`;
}

function PolicyForm({ chosen, action, base, shown, conflict, onInput }) {
  const save = async ({ name = chosen, read, write, rate }) => {
    const contents = {
      read: entriesOf(read),
      write: entriesOf(write),
      rate: Number(rate) || null,
    };
    await command("access/set_policy", { name, ...contents, expect: base });
    location.hash = to("policies");
    return `Saved the policy ${name}.`;
  };
  return html`
    <${Form} title=${shown ? `Change ${chosen}` : "New policy"} button="Save" action=${action} submit=${save} onInput=${onInput}>
      ${!shown && html`<${Field} label="Name" name="name" required />`}
      <${Field} label="Read" name="read" tag="textarea" rows="3" defaultValue=${shown?.read.join("\n")} hint=${GRANTS} />
      <${Field} label="Read and write" name="write" tag="textarea" rows="3" defaultValue=${shown?.write.join("\n")}
        hint="{user} stands for the name of the caller." />
      <${Field} label="Requests per second" name="rate" type="number" min="1" defaultValue=${shown?.rate} placeholder="no limit" />
      ${conflict}
    <//>`;
}
