// Chat: rooms whose order everybody shares. Messages are fetched by sequence, so none is missed or doubled.

import { Back, Command, Empty, Icon, Split, date, html, to, useEffect, useLayoutEffect, useRef, useState } from "../lib.js";
import { command, may, me, on, query, useAnswer } from "../live.js";

const FIRST = 100, MOST = 500, SAME_MS = 300_000, NEAR_END = 40;
const hue = (name) => [...name].reduce((sum, letter) => (sum * 31 + letter.codePointAt(0)) % 8, 7);

export function Chat({ rest: [chosen] }) {
  const { answer, problem } = useAnswer("chat/rooms", { limit: 500 }, "chat."), [said, setSaid] = useState(null);
  const open = async (event) => {
    event.preventDefault();
    const room = event.target.elements.room.value;
    try {
      await command("chat/create", { room });
      event.target.reset();
      setSaid(null);
      location.hash = to("chat", room);
    } catch (error) {
      setSaid(error.message);
    }
  };
  const list = html`
    <section class="card list">
      <header><h1>Chat</h1></header>
      ${may("user") && html`<form class="say first" onSubmit=${open}><input name="room" required placeholder="New room" aria-label="The name of a new room" /><button class="button" aria-label="Create room"><${Icon} name="plus" /></button></form>`}
      ${(said ?? problem) && html`<p class="problem">${said ?? problem}</p>`}
      ${answer && !answer.items.length ? html`<${Empty} title="No rooms yet"><${Command}>raftos chat create general<//><//>` : html`
        <ul class="rows">${(answer?.items ?? []).map((each) => html`
          <li key=${each.room}><a href=${to("chat", each.room)} aria-current=${chosen === each.room}><span>${each.room}</span><small>${each.last || ""}</small></a></li>`)}</ul>`}
    </section>`;
  const pane = chosen ? html`<${Room} key=${chosen} room=${chosen} />` : html`<section class="card pane"><${Empty} title="Choose a room" /></section>`;
  return html`<${Split} chosen=${chosen} list=${list} pane=${pane} />`;
}

function Room({ room }) {
  const [items, setItems] = useState([]), [problem, setProblem] = useState(null), [text, setText] = useState("");
  const list = useRef(), last = useRef(0), stays = useRef(true), sending = useRef(null);
  useEffect(() => {
    let gone = false, asking = false, again = false;
    const more = async () => {
      if (asking) { again = true; return; }
      asking = true;
      try {
        do {
          again = false;
          const found = await query("chat/history", last.current ? { room, since: last.current, limit: MOST } : { room, last: FIRST });
          if (gone) return;
          if (found.items.length) {
            last.current = found.items.at(-1).sequence;
            setItems((old) => [...old, ...found.items].slice(-MOST));
          }
          again ||= found.items.length === MOST;
        } while (again);
        setProblem(null);
      } catch (error) {
        if (!gone) setProblem(error.message);
      } finally {
        asking = false;
      }
    };
    more();
    const stop = on("chat.posted", (event) => { if (event.missed || event.room === room) more(); });
    const forget = () => { last.current = 0; setItems([]); more(); };
    const stopOthers = ["chat.deleted", "chat.redacted"].map((type) => on(type, (event) => { if (event.room === room) forget(); }));
    const later = setInterval(more, 5000); // Should an event be lost, a message is late, not missing.
    return () => { gone = true; stop(); stopOthers.forEach((each) => each()); clearInterval(later); };
  }, [room]);
  useLayoutEffect(() => { if (stays.current) list.current.scrollTop = list.current.scrollHeight; }, [items]);
  const say = async (event) => {
    event.preventDefault();
    if (!text.trim()) return;
    stays.current = true;
    try {
      await command("chat/post", { room, sender: me.value.name, text, ...(sending.current ? { request_id: sending.current } : {}) });
      sending.current = null;
      setText("");
      setProblem(null);
    } catch (error) { // What was typed stays; of unknown outcome it goes under the same id again, and counts once.
      sending.current = error.message.match(/request_id ([0-9a-f-]{36})/)?.[1] ?? null;
      setProblem(error.message);
    }
  };
  const remove = async () => {
    if (!confirm(`Delete ${room} with all its messages?`)) return;
    try {
      await command("chat/delete", { room });
      location.hash = to("chat");
    } catch (error) {
      setProblem(error.message);
    }
  };
  const message = (each, at) => {
    const before = items[at - 1], goesOn = before?.sender === each.sender && before.login === each.login && Date.parse(each.sent_at) - Date.parse(before.sent_at) < SAME_MS;
    return html`
      <li key=${each.sequence} class=${goesOn ? "goes-on" : ""}>
        ${!goesOn && html`<p class="by"><b class=${`hue${hue(each.sender)}`}>${each.sender}</b>${each.login !== each.sender && html`<span class="quiet"> (${each.login ? `via ${each.login}` : "unverified"})</span>`} <time>${date(each.sent_at)}</time></p>`}
        <p>${each.redacted ? html`<em>redacted</em>` : each.text}</p>
      </li>`;
  };
  return html`
    <section class="card pane room">
      <header><${Back} page="chat" /><h2>${room}</h2>${may("operator") && html`<button class="quiet danger" onClick=${remove}>Delete</button>`}</header>
      <div class="scroll grow" role="log" aria-label="Messages" tabindex="0" ref=${list} onScroll=${({ target }) => { stays.current = target.scrollHeight - target.scrollTop - target.clientHeight < NEAR_END; }}>
        <ol class="messages">${items.map(message)}</ol>
      </div>
      ${problem && html`<p class="problem" role="alert">${problem}</p>`}
      ${may("user") && html`
        <form class="say" onSubmit=${say}>
          <input id="say" autocomplete="off" placeholder=${`Post to ${room}`} aria-label="Message" value=${text} onInput=${(event) => { setText(event.target.value); sending.current = null; }} />
          <button class="button">Send</button>
        </form>`}
    </section>`;
}
