// Teams: an admin creates and deletes them, and an owner manages a team's members and tokens.

import { Choice, Field, Form, Remove, entriesOf, useAction } from "../form.js";
import { html, to } from "../lib.js";
import { command, may, me, useAnswer } from "../live.js";
import { ResultTable, Table } from "../table.js";

const RANKS = ["reader", "member", "owner"];
const RANK_HINT = "A reader only looks. A member also writes and runs work. An owner also manages the team.";

const ownersOf = (team) => team.members.filter(({ rank }) => rank === "owner").map(({ user }) => user);

/** Whether the caller may change the members and tokens of the team of this name. */
export const manages = (name) =>
  may("admin") || (may("user") && me.value.teams.some(({ team, rank }) => team === name && rank === "owner"));

export function Teams({ rest: [chosen] }) {
  return chosen ? html`<${TeamPage} key=${chosen} name=${chosen} />` : html`<${TeamList} />`;
}

function TeamList() {
  const action = useAction();
  const teams = useAnswer("access/teams", {}, "poll", action.changes);
  const create = async ({ name, owners, adopt }) => {
    await command("access/create_team", { name, owners: entriesOf(owners, ","), adopt: Boolean(adopt) });
    location.hash = to("teams", name);
    return `Created the team ${name}.`;
  };
  const remove = (name) => async () => {
    await command("access/remove_team", { name });
    return `Deleted the team ${name}.`;
  };
  const deleteButton = ({ name }) =>
    html`<${Remove} action=${action} name=${name} remove=${remove(name)}
      question=${`Delete the team ${name}? This revokes its tokens.`} />`;
  const columns = {
    Name: ({ name }) => html`<a href=${to("teams", name)}>${name}</a>`,
    Owners: (team) => ownersOf(team).join(", ") || null,
    Members: (team) => team.members.length,
    ...(may("admin") && { Action: deleteButton }),
  };
  const empty = may("admin") ? "No teams yet" : "You are in no team. An admin can create one";
  return html`
    <section class="card">
      <header><h1>Teams</h1></header>
      <${ResultTable} found=${teams} columns=${columns} empty=${empty} />
      ${action.message}
    </section>
    ${may("admin") && html`<${NewTeam} action=${action} create=${create} />`}`;
}

const NewTeam = ({ action, create }) => html`
  <${Form} title="New team" button="Create" action=${action} submit=${create}>
    <${Field} label="Name" name="name" required hint="Also the name of its folder, keys and rooms." />
    <${Field} label="Owners" name="owners" hint="Existing users, separated by commas. They manage the members." />
    <${Field} label="Adopt the data that this name already has" name="adopt" type="checkbox" />
  <//>`;

function TeamPage({ name }) {
  const action = useAction();
  const { answer, problem } = useAnswer("access/teams", { name }, "poll", action.changes);
  const team = answer?.items[0];
  return html`
    <section class="card">
      <header><h1 class="trail"><a href=${to("teams")}>Teams</a> <span>/</span> ${name}</h1></header>
      ${problem && html`<p class="problem">${problem}</p>`}
      ${answer && !team && html`<p class="problem">You have no team of this name.</p>`}
      ${
        team &&
        html`
        <${Names} team=${team} />
        <${Members} team=${team} action=${action} />
        <${TeamTokens} team=${team} action=${action} />`
      }
      ${action.message}
    </section>
    ${team && manages(name) && html`<${NewMember} team=${name} action=${action} />`}`;
}

const Names = ({ team: { name, policies } }) => html`
  <dl class="facts">
    <div><dt>Files</dt><dd><a href=${to("files", name)}>/${name}</a></dd></div>
    <div><dt>Keys and secrets</dt><dd>${name}/…</dd></div>
    <div><dt>Rooms, services and triggers</dt><dd>${name}, ${name}--…</dd></div>
    ${policies.length > 0 && html`<div><dt>Policies</dt><dd>${policies.join(", ")}</dd></div>`}
  </dl>`;

function Members({ team, action }) {
  const remove = (user) => async () => {
    await command("access/remove_member", { team: team.name, user });
    return `${user} is no longer in ${team.name}.`;
  };
  const removeButton = ({ user }) =>
    html`<${Remove} action=${action} label="Remove" name=${user} remove=${remove(user)}
      question=${`Remove ${user} from ${team.name}? The team's work continues.`} />`;
  const columns = {
    User: (member) => member.user,
    Rank: (member) => member.rank,
    ...(manages(team.name) && { Action: removeButton }),
  };
  if (!team.members.length) return html`<p class="hint">This team has no members yet.</p>`;
  return html`<${Table} caption="Members" columns=${columns} items=${team.members} />`;
}

const Exposure = ({ token }) => html`
  <p class="warning" role="alert">
    ${token.exposed_to.join(", ")} could have copied the token ${token.name}. Revoke it, or run${" "}
    <code class="command">raftos token rotate ${token.id} --overlap 0</code>
  </p>`;

function TeamTokens({ team, action }) {
  const revoke = (token) => async () => {
    await command("access/revoke_team_token", { id: token.id });
    return `Revoked the token ${token.name}.`;
  };
  const revokeButton = (token) =>
    html`<${Remove} action=${action} label="Revoke" name=${token.name} remove=${revoke(token)}
      question=${`Revoke the token ${token.name}? Its clients lose access. The team's work continues.`} />`;
  const columns = {
    Name: (token) => token.name,
    Id: (token) => html`<code class="id">${token.id}</code>`,
    Role: (token) => token.role,
    ...(manages(team.name) && { Action: revokeButton }),
  };
  const exposed = team.tokens.filter((token) => token.exposed_to.length > 0);
  if (!team.tokens.length) return null;
  return html`
    <${Table} caption="Tokens" columns=${columns} items=${team.tokens} />
    ${exposed.map((token) => html`<${Exposure} token=${token} />`)}`;
}

function NewMember({ team, action }) {
  const add = async ({ user, rank }) => {
    await command("access/add_member", { team, user, rank });
    return `${user} is ${rank === "owner" ? "an" : "a"} ${rank} of ${team}.`;
  };
  return html`
    <${Form} title="Add a member, or change a rank" button="Save" action=${action} submit=${add}>
      <${Field} label="User" name="user" required />
      <${Choice} label="Rank" name="rank" options=${RANKS} initial="member" hint=${RANK_HINT} />
    <//>`;
}
