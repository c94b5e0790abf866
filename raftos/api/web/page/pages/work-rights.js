// Which actions on work are worth offering. The member still authorizes each one.

import { html, useRef } from "../lib.js";
import { may, me, useAnswer, worksFor } from "../live.js";

/** Whether the caller may retry, fire or resume the work of this owner. */
export const mayRunAs = (owner) =>
  may("admin") || (may("user") && (owner === me.value.name || worksFor(owner)));

/** Whether the caller may cancel or pause the work of this owner. */
export const mayStop = (owner) => may("operator") || mayRunAs(owner);

/** Whether the caller's role and policy allow new tasks. */
export function useMaySubmit() {
  const grants = useAnswer("login/grants", { consistency: null }).answer;
  return may("user") && Boolean(grants) && (!grants.restricted || grants.write.includes("tasks"));
}

/** Chooses the owner of new work. It is absent for a caller without a choice. */
export function TeamField({ initial }) {
  const chosen = useRef(null);
  const existing = useAnswer("access/teams", {}).answer?.items.map((team) => team.name);
  const own = me.value?.teams.map(({ team }) => team).filter(worksFor) ?? [];
  // An admin works for every team. The original's team is offered before that list has arrived.
  const allowed = may("admin") ? (existing ?? [initial].filter(Boolean)) : own;
  if (chosen.current === null && allowed.includes(initial)) chosen.current = initial;
  // The chosen team is kept if the caller loses it. Otherwise the work would silently become the caller's own.
  const teams = chosen.current && !allowed.includes(chosen.current) ? [...allowed, chosen.current] : allowed;
  const choose = ({ target }) => {
    chosen.current = target.value;
  };
  if (!teams.length || me.value?.works_as) return null;
  return html`
    <label>
      <span>Team</span>
      <select name="team" onChange=${choose}>
        <option value="">None: it is your own</option>
        ${teams.map((team) => html`<option key=${team} defaultSelected=${team === initial}>${team}</option>`)}
      </select>
      <small>A team's work has the team's access, and its members can see it.</small>
    </label>`;
}
