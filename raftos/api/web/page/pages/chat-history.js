// A contiguous part of a room's messages. A message arrives with its event, and gaps are filled from the history.
//
// One read runs at a time, so a response never overwrites a later edit. Old messages are dropped only while the
// view follows the room's end. Otherwise a full window stops growing, so that the view stays where it is.

import { useEffect, useState } from "../lib.js";
import { on, query } from "../live.js";

const PAGE = 100;
/** More messages make each render slow. Paging raises this limit. */
const WINDOW = 500;
/** The messages before the opening one that are loaded as its context. */
const CONTEXT = 50;
/** If an event is lost, its message is this late. */
const POLL_MS = 5000;
const TOPICS = ["chat.posted", "chat.edited", "chat.redacted", "chat.trimmed", "chat.deleted"];

class MessageWindow {
  items = [];
  first = 1;
  last = 0;
  capacity = WINDOW;
  /** The sequences from which to read again. */
  outdated = [];
  wantsOlder = false;
  isReading = false;
  readsAgain = false;
  isClosed = false;

  constructor(options) {
    this.options = options;
  }

  get end() {
    return this.items.at(-1)?.sequence ?? 0;
  }

  get hasNewer() {
    return this.items.length > 0 && this.end < this.last;
  }

  get mayGrow() {
    return this.items.length < this.capacity || this.options.isFollowing();
  }

  publish(failure) {
    if (this.isClosed) return;
    if (this.options.isFollowing()) this.items = this.items.slice(-this.capacity);
    this.options.onChange({
      items: this.items,
      first: this.first,
      last: this.last,
      hasOlder: this.items[0]?.sequence > this.first,
      hasNewer: this.hasNewer,
      failure,
      loadOlder: () => this.loadOlder(),
      loadNewer: () => this.loadNewer(),
    });
  }

  async fetch(fields) {
    const page = await query("chat/history", { room: this.options.room, ...fields });
    const created = page.created_revision ?? 0;
    this.created ??= created;
    if (created !== this.created && !this.isClosed) {
      this.isClosed = true;
      this.options.onReplaced();
    }
    this.first = page.first;
    this.last = Math.max(this.last, page.last);
    return page;
  }

  async readFirst() {
    const { start } = this.options;
    const page = start && (await this.fetch({ since: Math.max(0, start - 1 - CONTEXT), limit: WINDOW }));
    this.items = page?.items?.length ? page.items : (await this.fetch({ last: PAGE })).items;
  }

  async readChanges() {
    const handled = this.outdated.length;
    const oldest = this.outdated.reduce((one, other) => Math.min(one, other), this.end + 1);
    const from = Math.max(oldest, this.items[0].sequence);
    const before = this.mayGrow ? null : this.end + 1;
    const page = await this.fetch({ since: from - 1, before, limit: WINDOW });
    const through = page.items.at(-1)?.sequence ?? from - 1;
    const later = this.items.filter(({ sequence }) => sequence > through && sequence >= page.first);
    const earlier = this.items.filter(({ sequence }) => sequence < from && sequence >= page.first);
    this.items = [...earlier, ...page.items, ...later];
    this.outdated.splice(0, handled);
    if (page.more && later.length) this.outdated.push(through + 1);
    if (page.more && this.mayGrow) this.readsAgain = true;
  }

  async readOlder() {
    const page = await this.fetch({ before: this.items[0]?.sequence, last: PAGE });
    this.items = [...page.items, ...this.items];
    this.capacity = this.items.length + WINDOW;
    this.wantsOlder = false;
  }

  async read() {
    this.readsAgain = true;
    if (this.isReading) return;
    this.isReading = true;
    try {
      while (!this.isClosed && (this.readsAgain || this.outdated.length)) {
        this.readsAgain = false;
        if (!this.items.length) this.outdated = [];
        await (this.items.length ? this.readChanges() : this.readFirst());
        if (this.wantsOlder) await this.readOlder();
        this.publish();
      }
    } catch (error) {
      if ([403, 404].includes(error.status)) this.items = [];
      this.publish(error.message);
    } finally {
      this.isReading = false;
    }
  }

  loadOlder() {
    this.wantsOlder = true;
    this.read();
  }

  loadNewer() {
    this.capacity = Math.max(this.capacity, this.items.length + PAGE);
    this.read();
  }

  receive(event) {
    if (!event.missed && event.room !== this.options.room) return;
    const isNext = event.message && this.items.length && event.sequence === this.end + 1;
    if (isNext && this.mayGrow && !this.isReading && !this.outdated.length) {
      this.items = [...this.items, event.message];
      this.last = Math.max(this.last, event.sequence);
      this.publish();
      return;
    }
    if (event.missed) this.outdated.push(0);
    else if (["chat.edited", "chat.redacted"].includes(event.type)) this.outdated.push(event.sequence);
    this.read();
  }
}

/**
 * The messages of `room` around the sequence `start`, or its latest ones. Null until the first response.
 *
 * `isFollowing()` tells whether the view follows the end. `onReplaced()` reports a new room of the same name.
 */
export function useMessages(options) {
  const [found, setFound] = useState(null);
  useEffect(() => {
    const messages = new MessageWindow({ ...options, onChange: setFound });
    messages.read();
    const stop = on(TOPICS, (event) => messages.receive(event));
    const timer = setInterval(() => messages.read(), POLL_MS);
    return () => {
      messages.isClosed = true;
      stop();
      clearInterval(timer);
    };
  }, []);
  return found;
}
