// Usage and budgets, and the ledger's accounts with their history.

import { Select } from "../form.js";
import { date, html, number, to, useState } from "../lib.js";
import { useAnswer } from "../live.js";
import { Pager, ResultTable } from "../table.js";

const DAY_MS = 86_400_000;
const PAGE = 200;
const hours = (value) => value.toLocaleString("en", { minimumFractionDigits: 2, maximumFractionDigits: 2 });
const owner = ({ principal }) => (principal === "cluster" ? "admin (cluster)" : principal);
const link = (name) => html`<a href=${to("accounts", name)}>${name}</a>`;

export function Usage() {
  const [by, setBy] = useState("user"), [days, setDays] = useState("30");
  const report = useAnswer("usage/report", { by, since_ms: (Math.floor(Date.now() / DAY_MS) - days + 1) * DAY_MS }, "tasks.ended");
  const budgets = useAnswer("usage/budgets", {}, "ledger."), prices = budgets.answer?.prices;
  return html`
    <section class="card">
      <header class="wrap"><h1>Usage</h1><span class="grow"></span>
        <${Select} label="Rows" value=${by} set=${setBy} options=${Object.entries({ user: "By user", node: "By node", day: "By day" })} />
        <${Select} label="Period" value=${days} set=${setDays} options=${Object.entries({ 1: "Today (UTC)", 7: "7 days", 30: "30 days", 365: "365 days" })} /></header>
      <${ResultTable} found=${report} empty="No task ran in this period" columns=${{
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
      <${ResultTable} found=${budgets} empty="Nothing is charged" hint="raftos budget --help" columns=${{
        Principal: owner,
        Account: (budget) => link(budget.account),
        Left: (budget) => `${number(budget.available)} ${budget.unit}`,
        State: (budget) => (budget.exhausted ? html`<b>exhausted</b>` : "ok"),
      }} /></section>`;
}

function History({ name }) {
  const [cursor, setCursor] = useState(null), found = useAnswer("ledger/history", { name, cursor, limit: PAGE }, "ledger.");
  return html`
    <section class="card">
      <header><h1>${name}</h1><${Pager} position=${cursor} next=${found.answer?.cursor} set=${setCursor} /><a class="quiet" href=${to("accounts")}>Accounts</a></header>
      <${ResultTable} found=${found} columns=${{
        Block: (each) => each.height,
        Time: (each) => date(each.time_ms),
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
      <${ResultTable} found=${found} empty="No accounts" hint="raftos ledger account create NAME" columns=${{
        Account: (each) => link(each.name),
        Balance: (each) => number(each.balance),
        Held: (each) => number(each.held),
        Available: (each) => number(each.available),
        Unit: (each) => each.unit,
        Owner: owner,
        Kind: (each) => (each.contract ? "contract" : each.key ? "wallet" : "plain"),
      }} /></section>`;
}

export const Accounts = ({ rest: [name] }) => (name ? html`<${History} key=${name} name=${name} />` : html`<${List} />`);
