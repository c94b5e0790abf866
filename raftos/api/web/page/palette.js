// Ctrl-K: finds any page or named object by a part of its name.

import { Icon, html, to, useEffect, useRef, useState } from "./lib.js";
import { may, query, status } from "./live.js";
import { FLOW_PREFIX, runsOf } from "./pages/flows.js";

const MAX_RESULTS = 20;
const PER_SEARCH = 6;
const TYPING_MS = 120;

/** The items of a query; none if it fails, as it does without the permission. */
const itemsOf = (name, fields) =>
  query(name, fields).then(
    (answer) => answer.items,
    () => [],
  );
const result = (kind, name, page, ...rest) => ({ kind, name, icon: page, address: to(page, ...rest) });

/** The objects of which there are few enough to load all. */
async function loadAll() {
  const named = async (kind, page, name, fields, field = "name") =>
    (await itemsOf(name, fields)).map((item) => result(kind, item[field], page, item[field]));
  const tokens = itemsOf(
    may("admin") ? "access/tokens" : "login/tokens",
    may("admin") ? {} : { consistency: null },
  );
  const lists = [
    named("service", "services", "services/list"),
    named("trigger", "triggers", "triggers/list"),
    itemsOf("kv/list", { prefix: FLOW_PREFIX, limit: 1000 }).then((items) =>
      runsOf(items).map((run) => result(`flow ${run.path}`, run.name, "flows", run.path)),
    ),
    itemsOf("volumes/list").then((items) =>
      items
        .filter((each) => each.service)
        .map((each) => result("volume", each.name, "services", each.service)),
    ),
    named("room", "chat", "chat/rooms", { limit: 500 }, "room"),
    named("secret", "secrets", "secrets/list"),
    named("account", "accounts", "ledger/accounts", { limit: 1000 }),
    tokens.then((items) => items.map((each) => result(`token ${each.id}`, each.name, "tokens", each.id))),
    ...(may("admin")
      ? [named("user", "users", "access/users"), named("policy", "policies", "access/policies")]
      : []),
  ];
  return (await Promise.all(lists)).flat();
}

/** Tasks, keys by their prefix, and files by their path. */
async function search(text) {
  const path = text.startsWith("/") ? text : `/${text}`;
  const folder = path.slice(0, path.lastIndexOf("/") + 1);
  const start = path.slice(folder.length);
  const [exact, tasks, keys, files] = await Promise.all([
    itemsOf("tasks/submissions", { name: text, limit: PER_SEARCH }),
    itemsOf("tasks/submissions", { search: text, limit: PER_SEARCH }),
    itemsOf("kv/list", { prefix: text, limit: PER_SEARCH, keys_only: true }),
    itemsOf("files/list", { path: folder.slice(0, -1) || "/", after: start.slice(0, -1), limit: 1000 }),
  ]);
  const work = [...new Map([...exact, ...tasks].map((task) => [task.id, task])).values()];
  return [
    ...(/^\d+(\.\d+)?$/.test(text) ? [result("task", text, "tasks", text)] : []),
    ...work
      .filter((task) => !["service", "trigger"].includes(task.kind))
      .map((task) => result(`${task.kind} ${task.id}, ${task.state}`, task.name, "tasks", task.id)),
    ...keys.map(({ key }) => result("key", key, "keys", key)),
    ...files
      .filter(({ name }) => name.startsWith(start))
      .slice(0, PER_SEARCH)
      .map(({ name, kind }) =>
        result(kind, folder + name, "files", ...(folder + name).split("/").filter(Boolean)),
      ),
  ];
}

/** `pages` maps each page's address to its title. */
export function Palette({ pages, close }) {
  const box = useRef();
  const [text, setText] = useState("");
  const [objects, setObjects] = useState([]);
  const [searched, setSearched] = useState({ text: "", results: [] });
  const [position, setPosition] = useState(0);
  useEffect(() => {
    box.current.showModal();
    loadAll().then(setObjects);
  }, []);
  useEffect(() => {
    let isCurrent = true;
    const run = () => text && search(text).then((results) => isCurrent && setSearched({ text, results }));
    const timer = setTimeout(run, TYPING_MS);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [text]);
  const wanted = text.toLowerCase();
  const known = [
    ...pages.map(([page, title]) => result("page", title, page)),
    ...(status.value?.nodes ?? []).map((node) => result("node", node.name, "nodes", node.name)),
    ...objects,
  ];
  const isExact = (each) => each.name.toLowerCase() === wanted;
  const found = [
    ...known.filter((each) => `${each.name} ${each.kind.split(" ")[1] ?? ""}`.toLowerCase().includes(wanted)),
    ...(searched.text === text ? searched.results : []),
  ]
    .sort((a, b) => isExact(b) - isExact(a))
    .slice(0, MAX_RESULTS);
  const open = (event) => {
    event.preventDefault();
    if (!found[position]) return;
    close();
    location.hash = found[position].address;
  };
  const move = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step || !found.length) return;
    event.preventDefault();
    setPosition((position + step + found.length) % found.length);
  };
  const type = (event) => {
    setText(event.target.value);
    setPosition(0);
  };
  return html`
    <dialog ref=${box} class="palette" aria-label="Go to" onClose=${close}
      onClick=${(event) => event.target === box.current && close()}>
      <form onSubmit=${open}>
        <input autofocus placeholder="A page, a name, an id or a /path" aria-label="Go to" value=${text}
          onInput=${type} onKeyDown=${move} />
      </form>
      <ul class="rows">${found.map(
        (each, at) => html`
        <li><a href=${each.address} class=${at === position ? "first" : ""} onClick=${close}>
          <${Icon} name=${each.icon} /><span>${each.name}</span><small>${each.kind}</small></a></li>`,
      )}</ul>
    </dialog>`;
}
