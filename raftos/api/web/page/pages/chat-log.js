// The scrolling list of a room's messages. It follows the end while the user is there, and otherwise stays still.

import { counted, html, useEffect, useLayoutEffect, useRef } from "../lib.js";
import { useMessages } from "./chat-history.js";
import { useShownMessages } from "./chat-marker.js";
import { body, byline, continues } from "./chat-message.js";

const NEAR_END_PX = 40;

const isAtEnd = (view) => view.scrollHeight - view.scrollTop - view.clientHeight < NEAR_END_PX;
const rowsOf = (view) => [...view.querySelectorAll(".messages > li")];

/** Opens at the sequence `start`, or at the end, and then keeps the position while messages come and go. */
function useScrolling(view, place, start, found) {
  const remember = () => {
    const row = rowsOf(view.current).find((each) => each.offsetTop >= view.current.scrollTop);
    place.anchor = row && { row, top: row.offsetTop };
  };
  const settle = () => {
    const list = view.current;
    if (!found || (found.failure && !place.isOpen)) return;
    place.hasEnd = !found.hasNewer;
    if (!place.isOpen) {
      const row = start && rowsOf(list)[found.items.findIndex(({ sequence }) => sequence >= start)];
      if (start && !row && found.hasNewer) return found.loadNewer();
      list.scrollTop = row ? row.offsetTop : list.scrollHeight;
      place.isOpen = true;
      place.isFollowing = isAtEnd(list) && !found.hasNewer;
    } else if (place.isFollowing) {
      list.scrollTop = list.scrollHeight;
    } else if (place.anchor?.row.isConnected && place.anchor.row.offsetTop !== place.anchor.top) {
      list.scrollTop += place.anchor.row.offsetTop - place.anchor.top;
    }
    place.top = list.scrollTop;
    remember();
  };
  const onScroll = () => {
    const list = view.current;
    if (!place.isOpen) return;
    // A new message or a taller form also moves the end away, so only scrolling up stops the following.
    if (!isAtEnd(list)) place.isFollowing &&= list.scrollTop >= place.top;
    else if (found.hasNewer) found.loadNewer();
    else place.isFollowing = true;
    place.top = list.scrollTop;
    remember();
  };
  return { settle, onScroll };
}

/** It reads a signal, so it renders again only if a property changes. That keeps a busy room responsive. */
function Row({ room, message, previous, parent, firstUnread, chosen, isArchived, actionsOf }) {
  const isFirstUnread = message.sequence === firstUnread;
  const goesOn = !isFirstUnread && continues(message, previous);
  const classes = [goesOn && "goes-on", message.sequence === chosen && "found"].filter(Boolean);
  return html`
    <li class=${classes.join(" ")} tabindex="-1">
      ${isFirstUnread && html`<div class="first-unread">New messages</div>`}
      <small class="number">${message.edited_at && !message.redacted && "edited "}#${message.sequence}</small>
      ${!goesOn && byline(message)}
      ${body(message, parent, room)}
      <span class="actions">${actionsOf(message, isArchived)}</span>
    </li>`;
}

/** `marker` is null for a user who cannot have one. `onJump(sequence)` opens another part; null is the end. */
export function Log({ room, reader, start, marker, place, onJump, onReplaced, ...rowOptions }) {
  const view = useRef();
  const found = useMessages({ room, start, onReplaced, isFollowing: () => place.isFollowing });
  const { items = [], first = 1, last = 0 } = found ?? {};
  const read = Math.max(marker?.read ?? last, first - 1);
  const scrolling = useScrolling(view, place, start, found);
  const observe = useShownMessages(reader, marker?.advance);
  const markShown = () => marker && place.isOpen && observe(view.current, items, read);
  const refresh = useRef();
  refresh.current = () => {
    scrolling.settle();
    markShown();
  };
  useLayoutEffect(() => refresh.current());
  useEffect(() => {
    const onChange = () => view.current && refresh.current();
    const sizes = new ResizeObserver(onChange);
    sizes.observe(view.current);
    document.addEventListener("visibilitychange", onChange);
    return () => {
      sizes.disconnect();
      document.removeEventListener("visibilitychange", onChange);
    };
  }, []);
  const onScroll = () => {
    scrolling.onScroll();
    markShown();
  };
  const loadOlder = () => {
    place.isFollowing = false;
    found.loadOlder();
  };
  const row = (message, at) => html`
    <${Row} key=${message.sequence} room=${room} message=${message} previous=${items[at - 1]}
      parent=${items[message.reply_to - items[0].sequence]} ...${rowOptions} />`;
  const redacted = items.filter((message) => message.redacted && message.sequence > read).length;
  const unread = last - read - redacted;
  return html`
    <div class="scroll grow" role="log" aria-label="Messages" tabindex="0" ref=${view} onScroll=${onScroll}>
      ${found?.hasOlder && html`<button class="quiet wide" onClick=${loadOlder}>Older messages</button>`}
      <ol class="messages">${items.map(row)}</ol>
      ${found?.hasNewer && html`<button class="quiet wide" onClick=${found.loadNewer}>Newer messages</button>`}
    </div>
    <p class="unread-bar">
      ${
        unread > 0 &&
        html`
        <button class="quiet" title="Go to the first one" onClick=${() => onJump(read + 1)}>${counted(unread, "unread message")}</button>
        <button class="quiet" onClick=${() => marker.advance(last)}>Mark all read</button>`
      }
      ${(unread > 0 || found?.hasNewer) && html`<button class="quiet" onClick=${() => onJump(null)}>Latest</button>`}
    </p>
    ${found?.failure && html`<p class="problem" role="alert">${found.failure}</p>`}`;
}
