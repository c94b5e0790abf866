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

/** Keeps one line for each change of a node's state, which a member and its agent both report. */
export function withoutRepeatedStates(events, nameOf) {
  const wasDown = new Map();
  return events.filter((event) => {
    const name = /^(members|agents)\./.test(event.type) && (event.name ?? nameOf(event));
    if (name && event.type.endsWith(".registered") && wasDown.get(name)) wasDown.delete(name);
    if (!name || !event.type.endsWith(".marked")) return true;
    const isDown = event.state === "down";
    const isChange = wasDown.get(name) !== isDown;
    wasDown.set(name, isDown);
    return isChange;
  });
}
