// Usage and budgets, and the ledger's accounts with their history.

import { Command, Empty, Loading, html, number, to, useState } from "../lib.js";
import { useAnswer } from "../live.js";

const DAY_MS = 86_400_000;
const PAGE = 200;
const hours = (value) => value.toLocaleString("en", { minimumFractionDigits: 2, maximumFractionDigits: 2 });
const link = (name) => html`<a href=${to("accounts", name)}>${name}</a>`;

/** The items of an answer. `columns` maps each title to the cell of an item. */
function Table({ found: { answer, problem }, columns, empty, hint }) {
  if (problem) return html`<p class="problem">${problem}</p>`;
  if (!answer) return html`<${Loading} />`;
  if (!answer.items.length) return html`<${Empty} title=${empty}>${hint && html`<${Command}>${hint}<//>`}<//>`;
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr>${Object.keys(columns).map((title) => html`<th>${title}</th>`)}</tr></thead>
      <tbody>${answer.items.map((item) => html`<tr>${Object.values(columns).map((cell) => html`<td>${cell(item)}</td>`)}</tr>`)}</tbody>
    </table></div>`;
}

const Choice = ({ label, value, set, options }) => html`
  <select aria-label=${label} value=${value} onChange=${(event) => set(event.target.value)}>
    ${Object.entries(options).map(([key, title]) => html`<option value=${key}>${title}</option>`)}</select>`;

export function Usage() {
  const [by, setBy] = useState("user"), [days, setDays] = useState("30");
  const report = useAnswer("usage/report", { by, since_ms: (Math.floor(Date.now() / DAY_MS) - days + 1) * DAY_MS }, "tasks.ended");
  const budgets = useAnswer("usage/budgets", {}, "ledger."), prices = budgets.answer?.prices;
  return html`
    <section class="card">
      <header><h1>Usage</h1><span class="grow"></span>
        <${Choice} label="Rows" value=${by} set=${setBy} options=${{ user: "By user", node: "By node", day: "By day" }} />
        <${Choice} label="Period" value=${days} set=${setDays} options=${{ 1: "Today (UTC)", 7: "7 days", 30: "30 days", 365: "365 days" }} /></header>
      <${Table} found=${report} empty="No task ran in this period" columns=${{
        Name: (row) => row.name,
        Attempts: (row) => number(row.attempts),
        "Core hours reserved": (row) => hours(row.reserved_core_hours),
        "Core hours used": (row) => hours(row.used_core_hours),
        "GiB hours reserved": (row) => hours(row.reserved_gib_hours),
        "GiB hours used": (row) => hours(row.used_gib_hours),
        "GPU hours": (row) => hours(row.reserved_gpu_hours),
        Cost: (row) => number(row.cost),
      }} /></section>
    <section class="card">
      <header><h2>Budgets</h2><a class="quiet" href=${to("accounts")}>Accounts</a></header>
      ${prices && html`<p class="hint">Per hour: ${number(prices.cpu)} a core, ${number(prices.memory)} a GiB, ${number(prices.gpu)} a GPU.</p>`}
      <${Table} found=${budgets} empty="Nothing is charged" hint="raftos budget --help" columns=${{
        Principal: (budget) => budget.principal,
        Account: (budget) => link(budget.account),
        Left: (budget) => `${number(budget.available)} ${budget.unit}`,
        State: (budget) => (budget.exhausted ? html`<b>exhausted</b>` : "ok"),
      }} /></section>`;
}

const Pager = ({ position, next, set }) => html`
  ${position && html`<button class="quiet" onClick=${() => set(null)}>First page</button>`}
  ${next && html`<button class="quiet" onClick=${() => set(next)}>Next page</button>`}`;

function History({ name }) {
  const [cursor, setCursor] = useState(null), found = useAnswer("ledger/history", { name, cursor, limit: PAGE }, "ledger.");
  return html`
    <section class="card">
      <header><h1>${name}</h1><${Pager} position=${cursor} next=${found.answer?.cursor} set=${setCursor} /><a class="quiet" href=${to("accounts")}>Accounts</a></header>
      <${Table} found=${found} columns=${{
        Block: (each) => each.height,
        Time: (each) => new Date(each.time_ms).toLocaleString(),
        Kind: ({ entry }) => entry.kind,
        Account: ({ entry }) => [entry.debit, entry.credit].filter((other) => other !== name).map(link),
        Amount: ({ change, entry }) => (change ? number(change) : entry.debit !== entry.credit && `(${number(entry.amount)})`),
        Balance: (each) => number(each.balance),
        Id: ({ entry }) => entry.id,
        Memo: ({ entry }) => entry.memo,
      }} /></section>`;
}

function List() {
  const [after, setAfter] = useState(null), found = useAnswer("ledger/accounts", { after, limit: PAGE }, "ledger.");
  return html`
    <section class="card">
      <header><h1>Accounts</h1><${Pager} position=${after} next=${found.answer?.items[PAGE - 1]?.name} set=${setAfter} /><a class="quiet" href=${to("usage")}>Usage</a></header>
      <${Table} found=${found} empty="No accounts" hint="raftos ledger account create NAME" columns=${{
        Account: (each) => link(each.name),
        Balance: (each) => number(each.balance),
        Held: (each) => number(each.held),
        Available: (each) => number(each.available),
        Unit: (each) => each.unit,
        Owner: (each) => each.principal,
        Kind: (each) => (each.contract ? "contract" : each.key ? "wallet" : "plain"),
      }} /></section>`;
}

export const Accounts = ({ rest: [name] }) => (name ? html`<${History} key=${name} name=${name} />` : html`<${List} />`);
