// The warnings that the forms for users and tokens share with the command line.

import { query } from "../live.js";

export const operatorNote = (role, policies) =>
  role === "operator" &&
  policies.length > 0 &&
  "Operators cannot be restricted: only a policy's secret grants and rate apply.";

/** A principal's policies for a table, which must not suggest that they restrict a role that they do not. */
export function policiesText(role, text, teams) {
  const ofTeams = `the team${teams.length > 1 ? "s" : ""} ${teams.join(", ")}`;
  if (role === "admin") return "everything";
  if (role === "operator") return text ? `${text}: only secrets and rate` : "all but secrets";
  if (!["viewer", "user"].includes(role)) return null;
  if (!teams.length) return text || "no access";
  return text ? `${text}, and ${ofTeams}` : `only ${ofTeams}`;
}

/** The names of the teams, from `access/teams`, that have the user of this name. */
export const teamsOfUser = (teams, name) =>
  teams.filter((team) => team.members.some(({ user }) => user === name)).map((team) => team.name);

const listed = (items) =>
  items.map(({ kind, name, is_prefix }) => `${kind}${is_prefix ? ":" : " "}${name}`).join(", ");
const unknown = (error) => `It is unknown whether an earlier holder of this name left data: ${error.message}`;

/** What a removed user of this name left, and the user cannot access. */
export const withheldNote = (name) =>
  query("access/belongings", { name, consistency: null }).then(({ items }) => {
    const left = items.filter((each) => each.is_left);
    return (
      left.length > 0 &&
      `A removed user or token of this name left ${listed(left)}. ${name} has no access until you run ` +
        "raftos user put with --keep, and --inherit or --purge."
    );
  }, unknown);

/** What an earlier token of this name left, and a new one can access. */
export const inheritedNote = (name) =>
  query("login/dependents", { user: name, consistency: null }).then(
    ({ left_by_tokens: left }) =>
      left?.length > 0 &&
      `An earlier token named ${name} left ${listed(left)}. This token can access what its {user} grants ` +
        "cover; if it should not, revoke it and choose another name.",
    (error) => error.status !== 404 && unknown(error),
  );
