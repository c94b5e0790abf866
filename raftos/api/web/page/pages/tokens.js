// Tokens: all of them for an admin, and the personal ones for other users. A new token is shown only once.

import { Choice, Field, Form, Remove, RoleField, entriesOf, useAction } from "../form.js";
import { counted, date, html, useEffect, useState } from "../lib.js";
import { command, may, me, ownLoginId, query, useAnswer } from "../live.js";
import { Filter, ResultTable } from "../table.js";
import { inheritedNote, operatorNote, policiesText, teamsOfUser } from "./access-notes.js";
import { manages } from "./teams.js";

const DAY_MS = 86_400_000;
/** The largest list that a member returns. */
const MAX_LISTED = 50_000;
/** It is no valid name of a team. */
const NO_TEAM = "No team";
const TEAM_ROLES = ["viewer", "user"];

/** A personal token is named `USER:NAME`. */
const isLogin = ({ parent, user, name }) => Boolean(parent) || user === name;

function kindOf(token) {
  if (token.parent) return "browser login";
  if (isLogin(token)) return "login";
  return token.user ? "personal token" : "token";
}

const markedKindOf = (token) =>
  token.id === ownLoginId() ? kindOf(token).replace("login", "login (this one)") : kindOf(token);

function revokeQuestion(token) {
  if (token.id === ownLoginId()) return "End this browser's login? You will be signed out.";
  if (isLogin(token)) return `End the login ${token.id} of ${token.name}? Its token or password stays valid.`;
  return `Revoke the token ${token.id} of ${token.name}? Its clients lose access, and its tasks are cancelled.`;
}

const principalOf = (token) => (token.user ? `user:${token.user}` : `token:${token.parent ?? token.id}`);

const attachedTo = (token, policies) =>
  policies.items.filter((each) => each.principals.includes(principalOf(token))).map((each) => each.name);

function policiesOf(token, policies) {
  const principal = principalOf(token);
  if (policies.unconfirmed?.includes(principal)) return "unrestricted (former default)";
  if (policies.with_default.includes(principal)) return `${policies.default} (default)`;
  return attachedTo(token, policies).join(", ");
}

function teamsOf(token, teams) {
  if (token.user) return teamsOfUser(teams, token.user);
  const hasToken = (team) => team.tokens.some(({ id }) => id === (token.parent ?? token.id));
  return teams.filter(hasToken).map((team) => team.name);
}

/** A login or personal token has its user's or token's policies, so it cannot lose one alone. */
function TokenPolicies({ token, policies, teams, action }) {
  const detach = (name) => async () => {
    await command("access/detach_policy", { name, principal: principalOf(token) });
    return `Detached ${name} from the token ${token.name}.`;
  };
  const button = (name) =>
    html`<${Remove} action=${action} label=${`Detach ${name}`} name=${`from ${token.name}`} remove=${detach(name)}
      question=${`Detach ${name} from the token ${token.name}? Its clients lose that access.`} />`;
  const detachable = token.user || token.parent ? [] : attachedTo(token, policies);
  return html`
    ${policiesText(token.role, policiesOf(token, policies), teamsOf(token, teams)) ?? "–"}
    ${detachable.map((name) => html`<span class="line">${button(name)}</span>`)}`;
}

/** Earlier versions accepted lifetimes that end after the last date. */
const expiryOf = ({ expires_ms }) =>
  expires_ms && !Number.isNaN(new Date(expires_ms).getTime()) ? date(expires_ms) : "when revoked";

export const Tokens = ({ rest: [id = ""] }) => me.value && html`<${List} id=${id} isAdmin=${may("admin")} />`;

function List({ id, isAdmin }) {
  const action = useAction();
  const [text, setText] = useState(id);
  const [created, setCreated] = useState(null);
  useEffect(() => setText(id), [id]);
  const [limit, setLimit] = useState(null);
  const [name, fields] = isAdmin ? ["access/tokens", { limit }] : ["login/tokens", { consistency: null }];
  const tokens = useAnswer(name, fields, "poll", action.changes);
  const [policies, setPolicies] = useState(null);
  useEffect(() => {
    if (isAdmin) query("access/policies").then(setPolicies, () => setPolicies(null));
  }, [tokens.answer]);
  const kind = isAdmin ? "token" : "personal_token";
  const foundTeams = useAnswer("access/teams", {}, "poll", action.changes);
  const teams = foundTeams.answer?.items ?? [];
  const isGone = (found, known) =>
    found.version > created.version && !known.some((each) => each.id === created.id);
  const isRevoked = () =>
    created.isOfTeam
      ? isGone(
          foundTeams,
          teams.flatMap((team) => team.tokens),
        )
      : isGone(tokens, tokens.answer?.items);

  const create = async ({ name, role, days, team = NO_TEAM, policies = "" }) => {
    setCreated(null);
    const isOfTeam = team !== NO_TEAM;
    const inherited = isAdmin && !isOfTeam && role !== "admin" && (await inheritedNote(name));
    const { token, ...draft } = await command("login/draft_token", {});
    const attached = entriesOf(policies, ",");
    const ttl_ms = days ? Math.ceil(days * DAY_MS) : null;
    await command(`access/create_${isOfTeam ? "team_token" : kind}`, {
      ...draft,
      name,
      role,
      ttl_ms,
      team: isOfTeam ? team : undefined,
      policies: attached.length ? attached : undefined,
    });
    setCreated({ id: draft.id, name, token, isOfTeam, version: action.changes });
    const where = isOfTeam ? ` The page of the team ${team} lists it.` : "";
    return [`Created the token ${draft.id}.${where}`, operatorNote(role, attached), inherited];
  };
  const revoke = (token) => async () => {
    await command(`access/revoke_${kind}`, { id: token.id });
    return `Revoked the ${isLogin(token) ? "login" : "token"} ${token.id}.`;
  };
  const columns = {
    Id: (token) => html`<code class="id">${token.id}</code>`,
    Name: (token) => token.name,
    Kind: markedKindOf,
    Role: (token) => token.role,
    ...(isAdmin && {
      Policies: (token) =>
        policies &&
        html`<${TokenPolicies} token=${token} policies=${policies} teams=${teams} action=${action} />`,
    }),
    Expires: (token) =>
      html`${expiryOf(token)}
        <small class="line">${token.uses_left != null && `${counted(token.uses_left, "use")} left`}</small>`,
    Created: (token) =>
      html`${date(token.created_ms)}<small class="line">${token.creator && `by ${token.creator}`}</small>`,
    "Last used": (token) => token.used_ms && date(token.used_ms),
    Action: (
      token,
    ) => html`<${Remove} action=${action} label="Revoke" name=${token.name} remove=${revoke(token)}
      question=${revokeQuestion(token)} />`,
  };
  return html`
    <section class="card">
      <header><h1>Tokens</h1><${Filter} label="Name or id" value=${text} set=${setText} /></header>
      <${ResultTable} found=${tokens} columns=${columns} empty="No tokens"
        filter=${(token) => `${token.id} ${token.name}`.includes(text.trim())} />
      ${tokens.answer?.more && html`<p class="hint">Only the newest 1,000 tokens are listed. <button class="quiet" onClick=${() => setLimit(MAX_LISTED)}>Show all</button></p>`}
      ${action.message}
      ${created && !isRevoked() && html`<${NewToken} key=${created.token} ...${created} />`}
    </section>
    ${tokens.answer && html`<${TokenForm} isAdmin=${isAdmin} teams=${teams} action=${action} create=${create} />`}`;
}

function TokenForm({ isAdmin, teams, action, create }) {
  const [chosen, setChosen] = useState(NO_TEAM);
  const managed = teams.map((team) => team.name).filter(manages);
  // A team that is gone stays chosen, so that the member rejects it, and no other kind of token is created.
  const options = [...new Set([NO_TEAM, ...managed, chosen])];
  const isOfTeam = chosen !== NO_TEAM;
  const submit = async (values) => {
    const result = await create(values);
    setChosen(NO_TEAM);
    return result;
  };
  const teamField = html`
    <${Choice} label="Team" name="team" options=${options} initial=${NO_TEAM}
      hint="A team's token has only the team's grants." onChange=${(event) => setChosen(event.target.value)} />`;
  const policiesField = html`
    <${Field} label="Policies" name="policies" hint="Separated by commas. A viewer or user needs one, or a team." />`;
  return html`
    <${Form} title=${isAdmin || isOfTeam ? "New token" : "New personal token"} button="Create" action=${action} submit=${submit}>
      <${Field} label="Name" name="name" required />
      ${options.length > 1 && teamField}
      <${RoleField} role="viewer" roles=${isOfTeam ? TEAM_ROLES : undefined} />
      <${Field} label="Lifetime in days" name="days" type="number" min="0.001" step="any" placeholder="until revoked" />
      ${isAdmin && !isOfTeam && policiesField}
    <//>`;
}

function NewToken({ name, token }) {
  const [isShown, setShown] = useState(false);
  return html`
    <div class="controls">
      <input aria-label="The new token" readonly type=${isShown ? "text" : "password"} value=${token}
        autocomplete="off" onFocus=${(event) => event.target.select()} />
      <button class="quiet" onClick=${() => setShown(!isShown)}>${isShown ? "Hide" : "Show"}</button>
      ${navigator.clipboard && html`<button class="quiet" onClick=${() => navigator.clipboard.writeText(token)}>Copy</button>`}
    </div>
    <p class="hint">Copy the token ${name} now: it cannot be shown again.</p>`;
}
