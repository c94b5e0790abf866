// What happened, the newest first, as far as this page heard of it.

import { Command, Empty, html, useState } from "../lib.js";
import { feed } from "../live.js";
import { Line } from "./overview.js";

export function Events() {
  const [topic, setTopic] = useState("");
  const lines = feed.value.filter((event) => JSON.stringify(event).includes(topic)).reverse();
  return html`
    <section class="card">
      <header><h1>Events</h1><input id="find" class="filter" type="search" placeholder="Filter …" aria-label="Filter events" value=${topic} onInput=${(event) => setTopic(event.target.value)} /></header>
      ${lines.length ? html`<ol class="feed">${lines.map((event) => html`<${Line} key=${`${event.began}${event.type}${event.revision}`} event=${event} />`)}</ol>`
        : html`<${Empty} title=${topic ? `No event matches “${topic}”` : "No events yet"} />`}
    </section>
    <p class="hint">All retained and new events: <${Command}>raftos events --since 0 -f<//></p>`;
}
