// Chat: rooms whose order everybody shares. A message arrives with its event, and any gap is filled from the history.

import { Back, Command, Empty, Icon, Split, date, html, shell, to, useEffect, useLayoutEffect, useRef, useState } from "../lib.js";
import { command, may, on, query, useAnswer } from "../live.js";
import { Composer } from "./chat-composer.js";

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
          <li key=${each.room}><a href=${to("chat", each.room)} aria-current=${chosen === each.room}><span>${each.room}</span><small>${each.archived && "archived "}${each.last || ""}</small></a></li>`)}</ul>`}
    </section>`;
  const pane = chosen ? html`<${Room} key=${chosen} room=${chosen} isArchived=${answer?.items.find((each) => each.room === chosen)?.archived} />` : html`<section class="card pane"><${Empty} title="Choose a room" /></section>`;
  return html`<${Split} chosen=${chosen} list=${list} pane=${pane} />`;
}

/** A room's latest messages. One read runs at a time, so a response never overwrites a later edit. */
function useMessages(room) {
  const [found, setFound] = useState({ items: [] }), loadOlder = useRef();
  useEffect(() => {
    let gone = false, asking = false, again = false, wantsOlder = false, items = [], most = MOST;
    const outdated = []; // The sequences from which to read again; 0 starts from scratch.
    const read = async () => {
      const handled = outdated.length, from = items.length && outdated.reduce((a, b) => Math.min(a, b), items.at(-1).sequence + 1);
      const page = await query("chat/history", from ? { room, since: Math.max(from, items[0].sequence) - 1, limit: MOST } : { room, last: FIRST });
      const end = from && page.more ? page.items.at(-1).sequence : Infinity;
      outdated.splice(0, handled, ...(end < Infinity ? [end + 1] : []));
      items = [...items.filter(({ sequence }) => sequence >= page.first && sequence < from), ...page.items, ...items.filter(({ sequence }) => sequence > end)].slice(-most);
      if (wantsOlder) {
        items = [...(await query("chat/history", { room, before: items[0]?.sequence, last: FIRST })).items, ...items];
        [wantsOlder, most] = [false, items.length + MOST];
      }
      if (!gone) setFound({ items, hasOlder: items[0]?.sequence > page.first });
    };
    const more = async () => {
      if (asking) { again = true; return; }
      asking = true;
      try {
        do {
          again = false;
          await read();
        } while (!gone && (again || outdated.length));
      } catch (error) {
        if (error.status === 404) items = [];
        if (!gone) setFound((old) => ({ ...old, items, failure: error.message }));
      } finally {
        asking = false;
      }
    };
    loadOlder.current = () => { wantsOlder = true; more(); };
    more();
    const stop = on(["chat.posted", "chat.edited", "chat.redacted", "chat.deleted"], (event) => {
      if (!event.missed && event.room !== room) return;
      const isNext = event.message && event.sequence === items.at(-1)?.sequence + 1;
      if (isNext && !asking && !outdated.length) {
        const isFull = items.length >= most;
        items = [...items, event.message].slice(-most);
        setFound((old) => ({ items, hasOlder: old.hasOlder || isFull }));
        return;
      }
      if (event.type !== "chat.posted") outdated.push(event.sequence ?? 0);
      more();
    });
    const later = setInterval(more, 5000); // Should an event be lost, a message is late, not missing.
    return () => { gone = true; stop(); clearInterval(later); };
  }, [room]);
  return { ...found, loadOlder: loadOlder.current };
}

function Room({ room, isArchived }) {
  const { items, hasOlder, failure, loadOlder } = useMessages(room), [problem, setProblem] = useState(null);
  const list = useRef(), stays = useRef(true), oldest = useRef();
  useLayoutEffect(() => {
    const added = oldest.current - items[0]?.sequence;
    if (added > 0) list.current.querySelectorAll("li")[added]?.scrollIntoView({ block: "nearest" });
    else if (stays.current) list.current.scrollTop = list.current.scrollHeight;
    oldest.current = items[0]?.sequence;
  }, [items]);
  const reopen = () => command("chat/reopen", { room }).then(() => setProblem(null), (error) => setProblem(error.message));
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
    const parent = items[each.reply_to - items[0].sequence];
    return html`
      <li key=${each.sequence} class=${goesOn ? "goes-on" : ""}>
        ${!goesOn && html`<p class="by"><b class=${`hue${hue(each.sender)}`}>${each.sender}</b>${each.login !== each.sender && html`<span class="quiet"> (${each.login ? `via ${each.login}` : "unverified"})</span>`} <time>${date(each.sent_at)}</time></p>`}
        <small class="number">${each.edited_at && !each.redacted && "edited "}#${each.sequence}</small>
        ${each.reply_to && html`<blockquote>Reply to #${each.reply_to}${parent && `, ${parent.sender}: ${parent.text.slice(0, 200) || "redacted"}`}</blockquote>`}
        <p>${each.redacted ? html`<em>redacted</em>` : each.text}</p>
      </li>`;
  };
  return html`
    <section class="card pane room">
      <header><${Back} page="chat" /><h2>${room}</h2>${isArchived && may("operator") && html`<button class="quiet" onClick=${reopen}>Reopen</button>`}${may("operator") && html`<button class="quiet danger" onClick=${remove}>Delete</button>`}</header>
      <div class="scroll grow" role="log" aria-label="Messages" tabindex="0" ref=${list} onScroll=${({ target }) => { stays.current = target.scrollHeight - target.scrollTop - target.clientHeight < NEAR_END; }}>
        ${hasOlder && html`<button class="quiet wide" onClick=${loadOlder}>Older messages</button>`}
        <ol class="messages">${items.map(message)}</ol>
      </div>
      ${(problem ?? failure) && html`<p class="problem" role="alert">${problem ?? failure}</p>`}
      ${isArchived && html`<p class="banner">This room is archived and read-only.</p>`}
      ${may("user") && html`<${Composer} room=${room} isArchived=${isArchived} onPost=${() => { stays.current = true; }} />`}
      <p class="hint">To search, reply or edit: <${Command}>${shell("raftos chat tui", room)}<//></p>
    </section>`;
}
