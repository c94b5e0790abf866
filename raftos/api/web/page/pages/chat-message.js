// One chat message, as a room and the search results show it.

import { date, html, to } from "../lib.js";
import { me, useAnswer } from "../live.js";
import { highlighted } from "./chat-mentions.js";

/** A sender's messages within this time share a heading. */
const GROUP_MS = 300_000;
const QUOTE_LENGTH = 200;

const hue = (name) => [...name].reduce((sum, letter) => (sum * 31 + letter.codePointAt(0)) % 8, 7);

export const continues = (message, previous) =>
  previous?.sender === message.sender &&
  previous.login === message.login &&
  Date.parse(message.sent_at) - Date.parse(previous.sent_at) < GROUP_MS;

export function byline({ sender, login, sent_at }) {
  const attribution =
    login !== sender && html`<span class="quiet"> (${login ? `via ${login}` : "unverified"})</span>`;
  return html`<p class="by"><b class=${`hue${hue(sender)}`}>${sender}</b>${attribution} <time>${date(sent_at)}</time></p>`;
}

const quoteOf = (parent) =>
  parent && `, ${parent.sender}: ${parent.text.slice(0, QUOTE_LENGTH) || "redacted"}`;

function DistantQuote({ room, sequence }) {
  const fields = { room, since: sequence - 1, limit: 1 };
  const { answer } = useAnswer("chat/history", fields, ["chat.edited", "chat.redacted", "chat.trimmed"]);
  return quoteOf(answer?.items.find((each) => each.sequence === sequence));
}

/** `parent` is the message that it replies to, if that is loaded. Otherwise it is read from `room`, if given. */
export function body(message, parent, room) {
  const sequence = message.reply_to;
  const number = room ? html`<a href=${to("chat", room, sequence)}>#${sequence}</a>` : `#${sequence}`;
  const quote = quoteOf(parent) ?? (room && html`<${DistantQuote} room=${room} sequence=${sequence} />`);
  return html`
    ${sequence && html`<blockquote>Reply to ${number}${quote}</blockquote>`}
    <p>${message.redacted ? html`<em>redacted</em>` : highlighted(message, me.value?.name ?? "")}</p>`;
}
