// Prepares the lines of the event feeds.

// Roles in the load history.
const SILENT = 0;
const LEADER = 2;
/** Twice the default failure timeout, after which a leader would have recorded the outage. */
const UNRECORDED_MS = 10_000;

/** The changes of leader in the load history, as events. An election writes no event of its own. */
export function leaderChanges({ times, nodes }) {
  const names = Object.keys(nodes);
  const changes = [];
  let previous;
  times.forEach((time_ms, at) => {
    const name = names.find((each) => nodes[each].role[at] === LEADER);
    if (name && previous && name !== previous) changes.push({ type: "leader.changed", name, time_ms });
    previous = name ?? previous;
  });
  return changes;
}

/** The long outages in the load history, as `{name, from_ms, to_ms}`. One that continues has no `to_ms`. */
export function outages({ times, nodes }) {
  const found = [];
  for (const [name, { role }] of Object.entries(nodes)) {
    role.forEach((each, at) => {
      if (each !== SILENT || !(role[at - 1] > SILENT)) return;
      const end = role.findIndex((later, index) => index > at && later !== SILENT);
      const outage = { name, from_ms: times[at], to_ms: role[end] > SILENT ? times[end] : undefined };
      if (times.at(end) - outage.from_ms >= UNRECORDED_MS) found.push(outage);
    });
  }
  return found;
}

/** Events for the outages that `events` leave out. Without a quorum, the cluster cannot record one. */
export function unrecordedOutages(all, events, nodes) {
  const nameOf = ({ name, id }) => name ?? nodes.find((node) => node.id === id)?.name;
  const failures = events.filter(({ type, state }) => type.endsWith(".marked") && state === "down");
  const isRecorded = ({ name, from_ms }) =>
    failures.some((event) => nameOf(event) === name && Math.abs(event.time_ms - from_ms) < 2 * UNRECORDED_MS);
  return all
    .filter((outage) => !isRecorded(outage))
    .flatMap(({ name, from_ms, to_ms }) => [
      { type: "members.silent", name, state: "down", time_ms: from_ms },
      { type: "members.silent", name, state: "alive", time_ms: to_ms },
    ])
    .filter((event) => event.time_ms);
}

/** Merges two lists of events, oldest first. */
export const merged = (events, others) => [...events, ...others].sort((a, b) => a.time_ms - b.time_ms);

/**
 * Keeps one line for each change of a node's state. A member's own agent is left out, because it repeats that
 * of the member.
 */
export function withoutRepeatedStates(events, nodes) {
  const members = new Set(nodes.filter(({ role }) => role !== "agent").map(({ name }) => name));
  return events.filter(({ type, name }) => type !== "agents.marked" || !members.has(name));
}
