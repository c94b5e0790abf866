// Tokens: all of them for an admin, and the personal ones for other users. A new token is shown only once.

import { Field, Form, Remove, RoleField, entriesOf, useAction } from "../form.js";
import { counted, date, html, useEffect, useState } from "../lib.js";
import { command, may, me, ownLoginId, query, useAnswer } from "../live.js";
import { Filter, ResultTable } from "../table.js";
import { inheritedNote, operatorNote, policiesText } from "./access-notes.js";

const DAY_MS = 86_400_000;
/** The largest list that a member returns. */
const MAX_LISTED = 50_000;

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

function policiesOf(token, policies) {
  const principal = token.user ? `user:${token.user}` : `token:${token.parent ?? token.id}`;
  if (policies.unconfirmed?.includes(principal)) return "unrestricted (former default)";
  if (policies.with_default.includes(principal)) return `${policies.default} (default)`;
  const attached = policies.items.filter((each) => each.principals.includes(principal));
  return attached.map((each) => each.name).join(", ");
}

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

  const create = async ({ name, role, days, policies = "" }) => {
    setCreated(null);
    const inherited = isAdmin && role !== "admin" && (await inheritedNote(name));
    const { token, ...draft } = await command("login/draft_token", {});
    const attached = entriesOf(policies, ",");
    const ttl_ms = days ? Math.ceil(days * DAY_MS) : null;
    await command(`access/create_${kind}`, {
      ...draft,
      name,
      role,
      ttl_ms,
      policies: attached.length ? attached : undefined,
    });
    setCreated({ name, token });
    return [`Created the token ${draft.id}.`, operatorNote(role, attached), inherited];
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
      Policies: (token) => policies && policiesText(token.role, policiesOf(token, policies)),
    }),
    Expires: (token) =>
      html`${token.expires_ms ? date(token.expires_ms) : "when revoked"}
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
      ${created && html`<${NewToken} key=${created.token} ...${created} />`}
    </section>
    ${
      tokens.answer &&
      html`
      <${Form} title=${isAdmin ? "New token" : "New personal token"} button="Create" action=${action} submit=${create}>
        <${Field} label="Name" name="name" required />
        <${RoleField} role="viewer" />
        <${Field} label="Lifetime in days" name="days" type="number" min="0.001" step="any" placeholder="until revoked" />
        ${isAdmin && html`<${Field} label="Policies" name="policies" hint="Separated by commas. A viewer or user needs one." />`}
      <//>`
    }`;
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
