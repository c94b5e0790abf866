// One lane a node: a quarter of an hour of its load, who led, who was silent, and the tasks it ran.
//
// Canvases are painted when there is something new and they are in view, never for the pointer: that moves one line
// over all lanes, and changes the text of the figures. With 100 nodes anything more is felt.

import { computed, date, effect, html, signal, useEffect, useRef, useState } from "./lib.js";
import { history, on, query, status } from "./live.js";

const LONGEST_MS = 15 * 60_000, SHORTEST_MS = 120_000;
const SILENT = 0, LEADS = 2;

/** The moment that the pointer is at, in all lanes. */
const hovered = signal(null);
const newest = computed(() => history.value.times.at(-1) ?? 0);
export const span = computed(() => Math.min(LONGEST_MS, Math.max(SHORTEST_MS, newest.value - (history.value.times[0] ?? 0))));
/** Members that share a machine show what each of them takes of it, or all lanes would be alike. */
export const shares = computed(() => {
  const hosts = (status.value?.nodes ?? []).filter((node) => node.endpoint).map((node) => new URL(node.endpoint).hostname);
  return hosts.length > 1 && new Set(hosts).size === 1;
});
export const processor = computed(() => (shares.value ? "daemon_percent" : "cpu_percent"));

/** The sample that the pointer is at: -1 if there is none of that moment, null without a pointer. */
const sample = computed(() => {
  const { times, step_ms } = history.value, ms = hovered.value;
  if (ms == null || !times.length) return null;
  const found = times.findIndex((time) => time >= ms), index = found < 0 ? times.length - 1 : found;
  return Math.abs(times[index] - ms) <= 3 * step_ms ? index : -1;
});
const loads = computed(() => new Map((status.value?.nodes ?? []).map((node) => [node.name, node.load])));

/** A figure of a node, as it is now or was at the moment pointed at. Its text changes by itself; `key` it by `figure`. */
export function Figure({ name, figure, write }) {
  const [text] = useState(() => computed(() => {
    const index = sample.value, lane = index == null ? null : history.value.nodes[name];
    return write(index == null ? loads.value.get(name)?.[figure] : lane?.role[index] > SILENT ? lane[figure][index] : null);
  }));
  return html`${text}`;
}

/** The line through the lanes that it lies over, and the time it stands at. */
export function Pointer() {
  const ms = hovered.value;
  if (ms == null) return null;
  const at = 100 * (1 - (newest.value - ms) / span.value), index = sample.value;
  return html`
    <span class="pointer" aria-hidden="true"><i style=${{ "--at": `${at}%` }}><b>${date(index < 0 ? ms : history.value.times[index]).slice(11)}</b></i></span>`;
}

// Tasks, as events tell of them

const runs = signal(new Map()); // task -> {node, from_ms, to_ms}

function note(change) {
  const known = new Map(runs.value);
  change(known);
  for (const [task, run] of known) if (run.to_ms < newest.value - LONGEST_MS) known.delete(task);
  runs.value = known;
}

export function followTasks() {
  const began = (event) => event.tasks && note((known) => {
    for (const task of event.tasks) known.set(task, { node: event.node, from_ms: event.time_ms, to_ms: Infinity });
  });
  const ended = (event) => event.tasks && note((known) => {
    for (const task of event.tasks) if (known.has(task)) known.set(task, { ...known.get(task), to_ms: event.time_ms });
  });
  const stops = [
    on("tasks.started", began), on("tasks.assigned", (event) => event.started && began(event)),
    on("tasks.ended", ended), on("tasks.returned", ended),
  ];
  query("tasks/list", { state: "running", limit: 500 }).then(({ items }) => note((known) => {
    for (const task of items) known.set(task.id, { node: task.node, from_ms: task.since_ms, to_ms: Infinity });
  }), () => {});
  return () => {
    stops.forEach((stop) => stop());
    runs.value = new Map();
  };
}

// Drawing

const scheme = matchMedia("(prefers-color-scheme: dark)");

export function Lane({ name, figure, most, tall }) {
  const canvas = useRef();
  useEffect(() => {
    // The browser tells the size, which would cost a layout to ask for; and it tells none of a lane never in view.
    const size = signal(null), sized = new ResizeObserver(([{ contentRect }]) => { size.value = contentRect; });
    const draw = () => size.value && canvas.current && paint(canvas.current, size.value, name, figure ?? processor.value, most);
    const stop = effect(draw);
    sized.observe(canvas.current);
    scheme.addEventListener("change", draw);
    return () => { stop(); sized.disconnect(); scheme.removeEventListener("change", draw); };
  }, [name, figure]);
  const point = (event) => {
    const box = canvas.current.getBoundingClientRect();
    hovered.value = newest.value - span.value * (1 - (event.clientX - box.left) / box.width);
  };
  return html`
    <span class=${tall ? "lane tall" : "lane"} onPointerMove=${point} onPointerLeave=${() => { hovered.value = null; }}>
      <canvas ref=${canvas} aria-hidden="true"></canvas>${tall && html`<${Pointer} />`}
    </span>`;
}

const ceiling = (figure, values) => (figure === "cpu_percent" ? 100 : Math.max(figure === "daemon_percent" ? 5 : 1000, 1.3 * Math.max(...values)));

/** A tall lane with a value axis and a time axis. */
export function Chart({ name, figure, most, write }) {
  const top = most ?? ceiling(figure, history.value.nodes[name]?.[figure] ?? []);
  return html`
    <div class="chart">
      <p class="y-axis">${[top, top / 2, 0].map((value) => html`<span>${write(value)}</span>`)}</p>
      <${Lane} tall name=${name} figure=${figure} most=${most} />
      <p class="axis"><span>${Math.round(span.value / 60_000)} min ago</span><span>now</span></p>
    </div>`;
}

function paint(canvas, { width: wide, height: high }, name, figure, most) {
  const { times, nodes, step_ms } = history.value, lane = nodes[name], blocks = runs.value, scale = devicePixelRatio || 1;
  if (!wide || !lane) return;
  const style = getComputedStyle(canvas), colour = (each) => style.getPropertyValue(`--${each}`);
  canvas.width = wide * scale;
  canvas.height = high * scale;
  const pen = canvas.getContext("2d"), floor = high - 6, values = lane[figure], gap_ms = 5 * step_ms;
  pen.scale(scale, scale);
  const at = (ms) => wide - ((newest.value - ms) / span.value) * wide, x = (index) => at(times[index]);
  const top = most ?? ceiling(figure, values);
  const y = (index) => floor - 1 - (floor - 3) * Math.min(1, values[index] / top);
  const joins = (index) => times[index] - times[index - 1] < gap_ms;

  pen.fillStyle = colour("line");
  pen.fillRect(0, high - 4, wide, 1);
  pen.fillStyle = colour("block");
  for (const run of blocks.values()) {
    if (run.node !== name) continue;
    const left = Math.max(0, at(run.from_ms)), right = Math.min(wide, at(Math.min(run.to_ms, newest.value)));
    if (right > left) pen.fillRect(left, 0, Math.max(1, right - left - 0.5), floor);
  }
  // One stretch at a time: as long as the node led, followed or was silent.
  for (let from = 0; from < times.length;) {
    const role = lane.role[from];
    let to = from + 1;
    while (to < times.length && lane.role[to] === role && joins(to)) to += 1;
    const left = Math.floor(from && joins(from) ? x(from - 1) : x(from)), width = Math.max(2, Math.ceil(x(to - 1)) - left);
    if (role === SILENT) {
      pen.fillStyle = colour("bad-soft");
      pen.fillRect(left, 0, width, high);
    }
    if (role >= SILENT) {
      pen.fillStyle = colour(role === SILENT ? "bad" : role === LEADS ? "lead" : "calm");
      pen.fillRect(left, high - 4, width, 4);
    }
    from = to;
  }
  pen.strokeStyle = colour("accent");
  pen.fillStyle = colour("area");
  pen.lineWidth = 1.25;
  pen.lineJoin = "round";
  for (let from = 0; from < times.length; from += 1) {
    if (lane.role[from] <= SILENT) continue;
    const line = new Path2D();
    let to = from;
    line.moveTo(x(from), y(from));
    while (lane.role[to + 1] > SILENT && joins(to + 1)) {
      to += 1;
      line.lineTo(x(to), y(to));
    }
    const area = new Path2D(line);
    area.lineTo(x(to), floor);
    area.lineTo(x(from), floor);
    pen.fill(area);
    pen.stroke(line);
    from = to;
  }
}

/** A small line without axes; `values` from old to new. */
export function Spark({ values, most, label }) {
  const shown = values.slice(-120), top = most ?? Math.max(1, ...shown);
  const points = shown.map((value, at) => `${(at / Math.max(1, shown.length - 1)) * 100},${27 - 25 * Math.min(1, value / top)}`).join(" ");
  return html`
    <svg class="spark" viewBox="0 0 100 28" preserveAspectRatio="none" role="img" aria-label=${label}>
      ${shown.length > 1 && html`<polygon points=${`0,28 ${points} 100,28`} /><polyline points=${points} />`}
    </svg>`;
}
