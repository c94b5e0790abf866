// Users, with their roles and policies. Only admins can open this page.

import { Field, Form, Remove, RoleField, entriesOf, useAction } from "../form.js";
import { html, to } from "../lib.js";
import { command, query, useAnswer } from "../live.js";
import { ResultTable } from "../table.js";

export function Users({ rest: [chosen] }) {
  const action = useAction();
  const users = useAnswer("access/users", {}, "poll", action.changes);
  const policies = useAnswer("access/policies", {}, "poll", action.changes).answer;
  const attachedTo = (name) =>
    policies?.items.filter((each) => each.principals.includes(`user:${name}`)).map((each) => each.name) ?? [];
  const hasDefault = (name) => policies?.with_default.includes(`user:${name}`);
  const user = policies && users.answer?.items.find((each) => each.name === chosen);

  const save = async ({ name, role, password, logout, ...values }) => {
    if (!user) {
      const { items } = await query("access/users", { consistency: "linearizable" });
      if (items.some((each) => each.name === name))
        throw new Error(`The user ${name} exists. Open it to change it.`);
    }
    const wanted = entriesOf(values.policies, ",");
    const isChanged =
      Boolean(password) && !(await command("access/check_password", { name, password })).is_current;
    await command("access/put_user", {
      name,
      role,
      password: isChanged ? (await command("access/hash_password", { password })).hash : null,
      policies: wanted.join() === attachedTo(name).join() ? undefined : wanted,
      logout: logout || isChanged ? true : undefined,
    });
    location.hash = to("users");
    return `Saved the user ${name}.`;
  };
  const remove = (name) => async () => {
    await command("access/remove_user", { name });
    return `Removed ${name}. To transfer or delete what the user owned, use: raftos user rm --help`;
  };
  const columns = {
    Name: ({ name }) => html`<a href=${to("users", name)}>${name}</a>`,
    Role: (each) => (each.is_disabled ? `${each.role} (disabled)` : each.role),
    Password: (each) => (each.has_password ? "yes" : "no"),
    Policies: ({ name }) =>
      attachedTo(name).join(", ") || (hasDefault(name) ? `${policies.default} (default)` : null),
    Action: ({ name }) => html`<${Remove} action=${action} name=${name} remove=${remove(name)}
      question=${`Remove ${name}? This ends the user's logins and cancels the user's tasks.`} />`,
  };
  return html`
    <section class="card">
      <header><h1>Users</h1>${user && html`<a class="quiet" href=${to("users")}>New user</a>`}</header>
      <${ResultTable} found=${users} columns=${columns} empty="No users yet" />
      ${action.message}
    </section>
    ${
      users.answer &&
      html`
      <${Form} key=${user?.name ?? ""} title=${user ? `Change ${chosen}` : "New user"} button="Save" action=${action} submit=${save}>
        <${Field} label="Name" name="name" required autocomplete="username" readonly=${Boolean(user)} defaultValue=${user?.name} />
        <${RoleField} role=${user?.role} />
        <${Field} label="Password" name="password" type="password" autocomplete="new-password" required=${!user}
          hint=${user && "A new one ends the user's logins and tokens. Leave it empty to keep the current one."} />
        <${Field} label="Policies" name="policies" defaultValue=${user ? attachedTo(chosen).join(", ") : ""}
          hint="Separated by commas. A user who never had one gets the default policy." />
        ${user && html`<${Field} label="End the user's logins and tokens" name="logout" type="checkbox" />`}
      <//>`
    }`;
}
