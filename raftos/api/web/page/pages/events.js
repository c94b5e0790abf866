// The retained events, newest first, loaded a page at a time.

import { leaderChanges, merged, outages, unrecordedOutages, withoutRepeatedStates } from "../activity.js";
import { Command, Empty, computed, html, useEffect, useFilter, useState } from "../lib.js";
import { history, lines, on, pastEvents, status } from "../live.js";
import { Line, textOf } from "./overview.js";

const GATHER_MS = 500, MAX_LIVE = 20_000;

// A signal ignores an equal string, so the page is not rendered again for each load sample.
const electionsJson = computed(() => JSON.stringify(leaderChanges(history.value)));
const outagesJson = computed(() => JSON.stringify(outages(history.value)));
const rolesJson = computed(() => JSON.stringify(status.value?.nodes.map(({ id, name, role }) => ({ id, name, role })) ?? []));
const elections = computed(() => JSON.parse(electionsJson.value));

/** Past and live events, oldest first. After a gap, or too many live events, it starts again at the latest page. */
function useEvents() {
  const [past, setPast] = useState(null), [live, setLive] = useState([]), [problem, setProblem] = useState(null), [busy, setBusy] = useState(true);
  const load = async (known) => {
    setBusy(true);
    try {
      const page = await pastEvents(known?.older);
      setPast((now) => (!known ? page : now === known ? { ...page, until: known.until, events: [...page.events, ...known.events] } : now));
      setProblem(null);
    } catch (error) {
      if (!known) setPast(null);
      setProblem(error.message);
    }
    setBusy(false);
  };
  useEffect(() => {
    let heard = [], timer = null;
    const stop = on("", (event) => {
      if (event.missed || heard.length === MAX_LIVE) {
        heard = [];
        load();
      } else heard.push(event);
      timer ??= setTimeout(() => { timer = null; setLive([...heard]); }, GATHER_MS);
    });
    load();
    return () => { stop(); clearTimeout(timer); };
  }, []);
  const events = past ? [...past.events, ...live.filter((event) => event.revision > past.until)] : live;
  return { events, problem, busy, more: past?.older === 0 ? null : () => load(past) };
}

export function Events() {
  const [topic, setTopic] = useFilter("event"), { events, problem, busy, more } = useEvents();
  const isMatch = (event) => [textOf(event), event.type].some((text) => text.toLowerCase().includes(topic.trim().toLowerCase()));
  const matching = (all) => (topic ? all.filter(isMatch) : all);
  const nodes = JSON.parse(rolesJson.value);
  const observed = [...elections.value, ...unrecordedOutages(JSON.parse(outagesJson.value), events, nodes)];
  const known = withoutRepeatedStates(events, nodes), single = matching(known);
  // A text such as "5 keys written" belongs to no single event.
  const found = single.length ? lines([], single) : matching(lines([], known));
  const shown = merged(found, matching(observed)).reverse();
  return html`
    <section class="card">
      <header><h1>Events</h1><input id="find" class="filter" type="search" placeholder="Filter …" aria-label="Filter events" value=${topic} onInput=${(event) => setTopic(event.target.value)} /></header>
      ${shown.length ? html`<ol class="feed">${shown.map((event) => html`<${Line} event=${event} />`)}</ol>`
        : !busy && html`<${Empty} title=${topic ? `No event matches “${topic}”` : "No events yet"} />`}
      ${problem && html`<p class="problem">${problem}</p>`}
      ${more && html`<button class="quiet wide" disabled=${busy} onClick=${more}>${busy ? "Loading …" : "Show older events"}</button>`}
    </section>
    <p class="hint">Changes of leader, and outages without a quorum, are shown for 15 minutes. All retained and new events: <${Command}>raftos events --since 0 -f<//></p>`;
}
