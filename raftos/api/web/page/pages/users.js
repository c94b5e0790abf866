// Users, with their roles and policies. Only admins can open this page.

import { Editor, Field, Form, Remove, RoleField, entriesOf, useAction } from "../form.js";
import { html, to } from "../lib.js";
import { command, me, signInProblem, useAnswer } from "../live.js";
import { ResultTable } from "../table.js";
import { operatorNote, policiesText, teamsOfUser, withheldNote } from "./access-notes.js";

const attachedIn = (policies, name) =>
  policies?.items.filter((each) => each.principals.includes(`user:${name}`)).map((each) => each.name) ?? [];

/** What the form replaces; null if there is no such user. */
function rightsOf(users, policies, name) {
  const user = users.items.find((each) => each.name === name);
  return user ? { role: user.role, policies: attachedIn(policies, name) } : null;
}

export function Users({ rest: [chosen] }) {
  const action = useAction();
  const users = useAnswer("access/users", {}, "poll", action.changes);
  const policies = useAnswer("access/policies", {}, "poll", action.changes).answer;
  const teams = useAnswer("access/teams", {}, "poll", action.changes);
  const isKnown = policies && (teams.answer || teams.problem); // During a rolling upgrade, there are no teams yet.
  const hasDefault = (name) => policies?.with_default.includes(`user:${name}`);
  const defaultOf = (name) =>
    policies.unconfirmed?.includes(`user:${name}`)
      ? "unrestricted (former default)"
      : `${policies.default} (default)`;
  const remove = (name) => async () => {
    await command("access/remove_user", { name });
    return `Removed ${name}. To transfer or delete what the user owned, use: raftos user rm --help`;
  };
  const columns = {
    Name: ({ name }) => html`<a href=${to("users", name)}>${name}</a>`,
    Role: (each) => (each.is_disabled ? `${each.role} (disabled)` : each.role),
    Password: (each) => (each.has_password ? "yes" : "no"),
    Policies: ({ name, role }) =>
      isKnown &&
      policiesText(
        role,
        hasDefault(name) ? defaultOf(name) : attachedIn(policies, name).join(", "),
        teamsOfUser(teams.answer?.items ?? [], name),
      ),
    Action: ({ name }) => html`<${Remove} action=${action} name=${name} remove=${remove(name)}
      question=${`Remove ${name}? This ends the user's logins and cancels the user's tasks.`} />`,
  };
  return html`
    <section class="card">
      <header><h1>Users</h1>${chosen && html`<a class="quiet" href=${to("users")}>New user</a>`}</header>
      <${ResultTable} found=${users} columns=${columns} empty="No users yet" />
      ${action.message}
    </section>
    ${
      users.answer &&
      policies &&
      html`<${Editor} key=${chosen ?? ""} latest=${rightsOf(users.answer, policies, chosen)} view=${UserForm}
        chosen=${chosen} action=${action} />`
    }`;
}

function UserForm({ chosen, action, base, shown, conflict, onInput }) {
  const save = async ({ name, role, password, logout, ...values }) => {
    const wanted = entriesOf(values.policies, ",");
    const isChanged =
      Boolean(password) && !(await command("access/check_password", { name, password })).is_current;
    const { hash = null, warning } = isChanged ? await command("access/hash_password", { password }) : {};
    const user = {
      name,
      role,
      password: hash,
      policies: wanted.join() === (base?.policies ?? []).join() ? undefined : wanted,
      logout: logout || isChanged ? true : undefined,
    };
    const isOwn = me.value?.principal === `user:${name}`;
    const saved = await command("access/put_user", { ...user, expect: base });
    const weakness = warning && `Warning: ${warning}.`;
    if (isOwn && isChanged)
      signInProblem.value = `Your password was changed, which ended your logins. Sign in with the new one. ${weakness ?? ""}`;
    const withheld = await withheldNote(name);
    location.hash = to("users");
    const disabled = saved.is_disabled && `${name} stays disabled until you run raftos user enable.`;
    return [`Saved the user ${name}.`, weakness, operatorNote(role, wanted), withheld, disabled];
  };
  return html`
    <${Form} title=${shown ? `Change ${chosen}` : "New user"} button="Save" action=${action} submit=${save} onInput=${onInput}>
      <${Field} label="Name" name="name" required autocomplete="username" readonly=${Boolean(shown)} defaultValue=${shown ? chosen : ""} />
      <${RoleField} role=${shown?.role} />
      <${Field} label="Password" name="password" type="password" autocomplete="new-password" required=${!shown}
        hint=${shown && "A new one ends the user's logins and tokens. Leave it empty to keep the current one."} />
      <${Field} label="Policies" name="policies" defaultValue=${shown?.policies.join(", ") ?? ""}
        hint="Separated by commas. A user who never had one gets the default policy." />
      ${shown && html`<${Field} label="End the user's logins and tokens" name="logout" type="checkbox" />`}
      ${conflict}
    <//>`;
}
