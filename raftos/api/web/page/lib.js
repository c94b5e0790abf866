// The few words that every page speaks: html, signals, icons, and how values are written.

import { h, render } from "./vendor/preact.js";
import { useEffect, useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { batch, computed, effect, signal } from "./vendor/signals.js";
import htm from "./vendor/htm.js";

export const html = htm.bind(h);
export { batch, computed, effect, render, signal, useEffect, useLayoutEffect, useRef, useState };

// Values

export const number = (value) => (value == null ? "–" : value.toLocaleString("en"));
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const percent = (value) => (value == null ? "–" : `${Math.round(value)}%`);

/** A size in binary units, as the command line prints it. */
export function bytes(value) {
  if (value == null) return "–";
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (value >= 1024 && at < units.length - 1) {
    value /= 1024;
    at += 1;
  }
  return `${value.toFixed(at ? 1 : 0)} ${units[at]}`;
}

/** How far the browser's clock is ahead of the members' wall clock, which the times in responses refer to. */
export const skew = signal(0);
export const clock = signal(Date.now());
setInterval(() => {
  if (!document.hidden) clock.value = Date.now();
}, 1000);

/** A time in the browser's zone, as the command line prints it: 2027-01-16 09:30:00. */
export const date = (ms) => (ms == null ? "–" : new Date(ms).toLocaleString("sv-SE"));

export function ago(ms) {
  const seconds = Math.max(0, Math.round((clock.value - skew.value - ms) / 1000));
  if (seconds < 5) return "now";
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h`;
  return date(ms).slice(0, 10);
}

/** The same as part of a sentence. */
export const since = (ms) => ago(ms).replace(/ (s|min|h)$/, "$& ago");

export function lasted(ms) {
  if (ms < 1000) return `${ms} ms`;
  if (ms < 60_000) return `${(ms / 1000).toFixed(1)} s`;
  const seconds = Math.round(ms / 1000);
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor(seconds / 60) % 60} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor(seconds / 3600) % 24} h`;
}

/** An amount of a resource, given in the units of a task's `needs`. */
export const amount = (name, value) =>
  name === "cpu" ? `${value / 1000} ${value === 1000 ? "core" : "cores"}` : name === "memory" ? bytes(value) : number(value);
export const labels = (pairs) => Object.entries(pairs).map((pair) => pair.join("=")).join(", ");

const quoted = (word) => (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
/** A command line that is safe to paste: the operand is neither shell syntax nor an option. */
export const shell = (program, operand) => `${program} ${operand.startsWith("-") ? "-- " : ""}${quoted(operand)}`;
/** A task's command in shell syntax. */
export const typed = (argv) => (argv.length === 3 && argv[0] === "sh" && argv[1] === "-c" ? argv[2] : argv.map(quoted).join(" "));

/** A listed command without the shell around it. */
export const ownCommand = (text) => text.replace(/^sh -c '([^']*)'$/, "$1");

/** Let the browser save a Blob. A link cannot send the page's half of the login, so downloads go through this. */
export function saveFile(content, name) {
  const link = Object.assign(document.createElement("a"), { href: URL.createObjectURL(content), download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

/** An address of this page; each part may hold anything. */
export const to = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** Like `useState` for a text, which is in the URL's query while its page is open. */
export function useFilter(name, initial = "") {
  const [value, set] = useState(initial || (new URLSearchParams(location.search).get(name) ?? ""));
  const store = (text) => {
    const url = new URL(location);
    if (text) url.searchParams.set(name, text);
    else url.searchParams.delete(name);
    if (url.href !== location.href) history.replaceState(history.state, "", url);
  };
  useLayoutEffect(() => store(value));
  useLayoutEffect(() => () => store(""), []);
  return [value, set];
}

/** Like `useState`, but the value returns when the user comes back to this entry of the browser's history. */
export function useVisitState(name, initial) {
  const [value, set] = useState(history.state?.[name] ?? initial);
  const store = (next) => {
    history.replaceState({ ...history.state, [name]: next }, "");
    set(next);
  };
  return [value, store];
}

// What is on every page

const PATHS = {
  overview: "M3 12h4l2-6 4 13 3-9 2 4h3",
  nodes: "M4 5h16v5H4zM4 14h16v5H4zM7.5 7.5h.01M7.5 16.5h.01",
  tasks: "M5 6h14M5 12h9M5 18h11",
  services: "M12 3l9 5-9 5-9-5zM3 12l9 5 9-5M3 16l9 5 9-5",
  files: "M3 7h6l2 2h10v10H3z",
  folder: "M3 7h6l2 2h10v10H3z",
  file: "M6 3h8l4 4v14H6zM14 3v4h4",
  chat: "M4 5h16v11H9l-5 4z",
  keys: "M14.5 9.5a4 4 0 1 1-3.2 3.9L5 19.5M7.5 17l2 2",
  events: "M4 6h3M4 12h3M4 18h3M10 6h10M10 12h10M10 18h10",
  flows: "M3 9h6v6H3zM15 3h6v6h-6zM15 15h6v6h-6zM9 12h3V6h3M12 12v6h3",
  triggers: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18zM12 7v5l3 2",
  sessions: "M3 5h18v14H3zM7 10l3 2-3 2M13 15h4",
  usage: "M5 20v-8M12 20V4M19 20V9",
  accounts: "M3 6h18v12H3zM3 10h18",
  users: "M12 4a4 4 0 1 0 0 8 4 4 0 0 0 0-8zM4 20c1-6 15-6 16 0",
  teams: "M9 5a3.5 3.5 0 1 0 0 7 3.5 3.5 0 0 0 0-7zM2 19c1-5 13-5 14 0M16 5.5a3.2 3.2 0 0 1 0 6M18.5 15.5c2 .6 3.2 1.8 3.5 3.5",
  tokens: "M3 7h18v10H3zM7 12h.01M12 12h.01M17 12h.01",
  policies: "M12 3l8 3v6c0 5-4 8-8 9-4-1-8-4-8-9V6z",
  secrets: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  menu: "M4 6h16M4 12h16M4 18h16",
  more: "M5 12h.01M12 12h.01M19 12h.01",
  search: "M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14zM16 16l4 4",
  crown: "M4 17h16M4 14l-1-8 5 4 4-6 4 6 5-4-1 8z",
  warn: "M12 4 2.5 20h19zM12 10v4M12 17h.01",
  plus: "M12 5v14M5 12h14",
  back: "M15 5l-7 7 7 7",
  out: "M10 5H5v14h5M14 8l4 4-4 4M18 12H9",
};

export const Icon = ({ name, label }) => html`
  <svg class="icon" viewBox="0 0 24 24" aria-hidden=${!label} role=${label ? "img" : null} aria-label=${label}>
    <path d=${PATHS[name]} />
  </svg>`;

/** A `ref`, and whether its element is in view, or nearly. */
export function useInView() {
  const box = useRef(), [isSeen, setSeen] = useState(false);
  useEffect(() => {
    const watcher = new IntersectionObserver((entries) => setSeen(entries.at(-1).isIntersecting), { rootMargin: "200px" });
    watcher.observe(box.current);
    return () => watcher.disconnect();
  }, []);
  return [box, isSeen];
}

export const Empty = ({ title, children }) => html`
  <div class="empty"><p><strong>${title}</strong></p>${children}</div>`;

export const Command = ({ children }) => html`<code class="command">${children}</code>`;

export const Loading = () => html`<div class="loading">Loading …</div>`;

/** What was said to somebody who did something: that it was done, or why not. */
export const Said = ({ said }) =>
  said && html`<p role="status" class=${said.ok ? "fine" : "problem"}>${said.ok ?? said.bad}${said.more}${
    said.warnings?.filter(Boolean).map((warning) => html`<span class="warning">${warning}</span>`)}</p>`;

/** A list beside what was chosen from it; on a phone one of the two. */
export const Split = ({ list, pane, chosen }) => html`
  <div class=${chosen ? "split chosen" : "split"}>${list}${pane}</div>`;

export const Back = ({ page }) => html`
  <a class="back" href=${to(page)} aria-label="Back"><${Icon} name="back" /></a>`;
