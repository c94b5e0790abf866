// The items of a batch's or a trigger's output folder: how many are up to date, and why some have failed.

import { html, number, to, useEffect, useState } from "../lib.js";
import { grantChanges, on, query } from "../live.js";
import { Table } from "../table.js";
import { under } from "./file-paths.js";
import { FileLink } from "./work-links.js";

/** In the order of the table, with their words and their lamps. */
const STATES = new Map([
  ["failed", { text: "failed", lamp: "failed" }],
  ["outdated", { text: "out of date", lamp: "pending" }],
  ["current", { text: "up to date", lamp: "succeeded" }],
]);
/** As many as a member lists on one page. */
const MAX_ROWS_PER_STATE = 50;
const MIN_PAUSE_MS = 300;
/** Counting a large folder takes many requests, so the page rests this many times as long as they took. */
const PAUSE_FACTOR = 4;

async function loadResults(pipeline, signal) {
  const counts = { current: 0, failed: 0, outdated: 0 };
  const items = [];
  let after = null;
  do {
    const page = await query("tasks/results", { pipeline, after });
    for (const state of STATES.keys()) counts[state] += page.counts[state] ?? 0;
    items.push(...page.items);
    after = page.cursor;
  } while (after && !signal.aborted);
  const firstOf = (state) => items.filter((each) => each.state === state).slice(0, MAX_ROWS_PER_STATE);
  return { counts, items: [...STATES.keys()].flatMap(firstOf) };
}

/** The `counts` and first `items` of a pipeline, or a `problem`. Without a pipeline, it has neither. */
export function useResults(pipeline) {
  const [found, setFound] = useState({});
  const encoded = pipeline ? JSON.stringify(pipeline) : null;
  useEffect(() => {
    if (!encoded) return undefined;
    const closing = new AbortController();
    let isOutdated = true;
    const follow = async () => {
      while (!closing.signal.aborted) {
        const startMs = performance.now();
        if (isOutdated) {
          isOutdated = false;
          const results = await loadResults(encoded, closing.signal).catch((error) => {
            isOutdated ||= !(error.status < 500);
            return { problem: error.message };
          });
          if (!closing.signal.aborted) setFound(results);
        }
        const pauseMs = MIN_PAUSE_MS + PAUSE_FACTOR * (performance.now() - startMs);
        await new Promise((resolve) => setTimeout(resolve, pauseMs));
      }
    };
    const stop = on(["tasks.submitted", "tasks.ended", "files."], () => {
      isOutdated = true;
    });
    follow();
    return () => {
      closing.abort();
      stop();
    };
  }, [encoded, grantChanges.value]);
  return encoded ? found : {};
}

/** For example, "2 up to date, 1 failed"; null if no run has listed an item. */
export function itemsFact({ counts, problem }) {
  if (problem) return `unknown: ${problem}`;
  if (!counts || !Object.values(counts).some(Boolean)) return null;
  const shown = Object.entries(counts).filter(([state, count]) => count || state === "current");
  const phrases = shown.map(([state, count]) => `${number(count)} ${STATES.get(state).text}`);
  return phrases.map((phrase) => phrase.replaceAll(" ", "\u00a0")).join(", "); // A count stays with its words.
}

function stateCell({ state, task }) {
  const { text, lamp } = STATES.get(state);
  const label = html`<i class=${`state ${lamp}`}></i>${text}`;
  return task
    ? html`<a class="count" href=${to("tasks", task)}>${label}</a>`
    : html`<span class="count">${label}</span>`;
}

function outputsCell({ outputs, output_count: count }, folder) {
  if (!count) return null;
  const links = outputs.map(
    (name) => html`<div><${FileLink} path=${under(folder, name)} text=${name} /></div>`,
  );
  return html`${links}${count > outputs.length && `and ${number(count - outputs.length)} more`}`;
}

export function ItemTable({ results: { counts, items }, folder }) {
  if (!items?.length) return null;
  const total = Object.values(counts).reduce((sum, count) => sum + count);
  const columns = {
    Item: ({ input, item }) => (input ? html`<${FileLink} path=${input} />` : item),
    State: stateCell,
    Outputs: (each) => outputsCell(each, folder),
    Reason: (each) => each.reason,
  };
  const caption = total > items.length ? `${items.length} of ${number(total)} items` : "Items";
  return html`<${Table} caption=${caption} columns=${columns} items=${items} />`;
}
