// The table that all pages use. On a phone, each row becomes a block of labelled values.

import { Command, Empty, Loading, html, useRef } from "./lib.js";

/** `columns` maps each title to a function from an item to its cell. */
export function Table({ caption, columns, items }) {
  const entries = Object.entries(columns);
  const row = (item) => html`
    <tr>${entries.map(([title, cell]) => html`<td data-title=${title}><div>${cell(item) ?? "–"}</div></td>`)}</tr>`;
  return html`
    <div class="scroll table" tabindex="0"><table>
      ${caption && html`<caption>${caption}</caption>`}
      <thead><tr>${entries.map(([title]) => html`<th scope="col">${title}</th>`)}</tr></thead>
      <tbody>${items.map(row)}</tbody>
    </table></div>`;
}

/** The items of a `useAnswer` result, or its error. `empty` and the command `hint` replace an empty table. */
export function ResultTable({ found: { answer, problem }, columns, empty, hint, filter = () => true }) {
  const items = answer?.items.filter(filter);
  return html`
    ${problem && html`<p class="problem">${problem}</p>`}
    ${!answer && !problem && html`<${Loading} />`}
    ${items?.length === 0 && html`<${Empty} title=${empty}>${hint && html`<${Command}>${hint}<//>`}<//>`}
    ${items?.length > 0 && html`<${Table} columns=${columns} items=${items} />`}`;
}

/** Buttons for a list with a cursor. `position` is the current page's, and `next` the following one's. */
export function Pager({ position, next, set }) {
  const previous = useRef(new Map()).current; // For each page, the position from which the user came.
  const button = (label, go) => html`<button class="quiet pager" onClick=${go}>${label}</button>`;
  const forward = () => {
    if (next !== position) previous.set(next, position);
    set(next);
  };
  if (!position && !next) return null;
  return html`
    <div class="pages">
      ${position && button("First page", () => set(null))}
      ${position && previous.has(position) && button("Previous page", () => set(previous.get(position)))}
      ${next && button("Next page", forward)}
    </div>`;
}

export const Filter = ({ label, value, set }) => html`
  <input id="find" class="filter" type="search" placeholder=${label} aria-label=${label} value=${value}
    onInput=${(event) => set(event.target.value)} />`;
