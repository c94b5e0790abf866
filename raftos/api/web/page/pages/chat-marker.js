// Moves the user's read marker over the messages that were shown.
//
// A marker covers every earlier message, so it stops before the first one that was skipped.

import { useEffect, useRef, useState } from "../lib.js";
import { commandAs, isFinal } from "./chat-outbox.js";

/** Scrolling writes to the cluster at most this often. */
const MARK_MS = 500;

/** Returns `observe(view, items, read)`, which records what is on the screen, and calls `onRead` with a new position. */
export function useShownMessages(reader, onRead) {
  const [shown] = useState(() => ({ tops: new Set(), bottoms: new Set() }));
  return (view, items, read) => {
    if (document.hidden || !items.length) return;
    const { top, bottom } = view.getBoundingClientRect();
    const isInView = (y) => y >= Math.max(top, 0) - 1 && y <= Math.min(bottom, innerHeight) + 1;
    const rows = view.querySelectorAll(".messages > li");
    let position = read;
    items.forEach(({ sequence, login, redacted }, at) => {
      if (sequence <= read) return;
      const box = rows[at].getBoundingClientRect();
      if (isInView(box.top)) shown.tops.add(sequence);
      if (isInView(box.bottom)) shown.bottoms.add(sequence);
      const wasShown = shown.tops.has(sequence) && shown.bottoms.has(sequence);
      const isOwn = login === reader && items[at].sender === reader;
      if (sequence === position + 1 && (wasShown || redacted || isOwn)) position = sequence;
    });
    if (position > read) onRead(position);
  };
}

/** Returns the last read sequence, a function that advances it, and why it cannot be stored. */
export function useMarker(room, reader, stored) {
  const [local, setLocal] = useState(0);
  const [problem, setProblem] = useState(null);
  const [progress] = useState({ wanted: 0, sent: 0, isSending: false });
  const isOpen = useRef(true);
  useEffect(() => () => (isOpen.current = false), []);
  const send = async () => {
    progress.isSending = true;
    while (progress.sent < progress.wanted) {
      const sequence = progress.wanted;
      try {
        await commandAs(reader, "chat/mark", { room, reader, sequence });
        progress.sent = sequence;
        setProblem(null);
      } catch (error) {
        if (isFinal(error)) setProblem(`Your read marker was not stored: ${error.message}`);
        if (isFinal(error) || !isOpen.current) break;
      }
      await new Promise((resolve) => setTimeout(resolve, MARK_MS));
    }
    progress.isSending = false;
  };
  const advance = (sequence) => {
    progress.wanted = Math.max(progress.wanted, sequence);
    setLocal(progress.wanted);
    if (!progress.isSending) send();
  };
  return { read: Math.max(stored, local), advance, problem };
}
