// Prepares the lines of the event feeds.

const LEADER = 2; // A role in the load history.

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
