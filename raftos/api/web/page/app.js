// The frame: who is signed in, which page, and the keys that lead there.

import { Command, Icon, html, render, signal, useEffect, useRef, useState } from "./lib.js";
import { me, query, signIn, signOut, start, status, streaming, trouble, useCode, via } from "./live.js";
import { followTasks } from "./lanes.js";
import { Chat } from "./pages/chat.js";
import { Events } from "./pages/events.js";
import { Files } from "./pages/files.js";
import { Flows } from "./pages/flows.js";
import { Keys } from "./pages/keys.js";
import { More } from "./pages/more.js";
import { Accounts, Usage } from "./pages/usage.js";
import { Node } from "./pages/node.js";
import { Overview, verdict } from "./pages/overview.js";
import { Services } from "./pages/services.js";
import { Tasks } from "./pages/tasks.js";
import { Sessions } from "./pages/sessions.js";
import { Triggers } from "./pages/triggers.js";

// One line a page. `g` and its first letter go there; its domains have no page made from the API's description.
const PAGES = {
  overview: { title: "Overview", view: Overview },
  nodes: { title: "Nodes", view: Node, hidden: true, domains: ["members", "agents"] },
  tasks: { title: "Tasks", view: Tasks, domains: ["tasks"] },
  sessions: { title: "Sessions", view: Sessions, hidden: true, domains: ["sessions"] },
  triggers: { title: "Triggers", view: Triggers, hidden: true, domains: ["triggers", "definitions"] },
  flows: { title: "Flows", view: Flows, hidden: true },
  services: { title: "Services", view: Services, domains: ["services"] },
  files: { title: "Files", view: Files, domains: ["files"] },
  chat: { title: "Chat", view: Chat, domains: ["chat"] },
  keys: { title: "Keys", view: Keys, domains: ["kv"] },
  events: { title: "Events", view: Events },
  usage: { title: "Usage", view: Usage, hidden: true, domains: ["usage"] },
  accounts: { title: "Accounts", view: Accounts, hidden: true, domains: ["ledger", "contracts"] },
  more: { title: "More", view: More },
};
const OWN = Object.values(PAGES).flatMap((page) => page.domains ?? []);
const shown = Object.entries(PAGES).filter(([, page]) => !page.hidden);

const place = signal(location.hash);
const palette = signal(false);
const shortcut = (name) => (name === "more" ? "m" : name[0]);

function Frame() {
  const [page, ...rest] = (place.value.replace(/^#\//, "") || "overview").split("/").map(decoded);
  const name = PAGES[page] ? page : "overview", { title, view: View } = PAGES[name];
  const now = status.value, is = now && verdict(now);
  useEffect(followTasks, []);
  useEffect(() => { document.title = `${is && is.level !== "ok" ? "● " : ""}${title} · ${now?.cluster ?? "raftos"}`; });
  return html`
    <a class="skip" href="#main" onClick=${(event) => { event.preventDefault(); document.getElementById("main").focus(); }}>Skip to content</a>
    <nav aria-label="Pages">
      <a class="brand" href="#/overview"><img src="/page/icon.svg" alt="" width="26" height="26" /><span>${now?.cluster ?? "raftos"}</span></a>
      ${shown.map(([each, { title: label }]) => html`
        <a href=${`#/${each}`} aria-current=${each === name ? "page" : null}><${Icon} name=${each} /><span>${label}</span></a>`)}
      <span class="grow"></span>
      <button class="quiet" onClick=${() => { palette.value = true; }}><${Icon} name="search" /><span>Go to <kbd>Ctrl K</kbd></span></button>
      <button class="quiet sign-out" onClick=${signOut} title=${me.value ? `${me.value.name}, ${me.value.role}` : ""}><${Icon} name="out" /><span>Sign out</span></button>
      <p class=${`link ${trouble.value ? "bad" : streaming.value ? "ok" : ""}`}><i></i><span>${trouble.value ? "waiting" : `live, via ${via.value}`}</span></p>
    </nav>
    <main id="main" tabindex="-1">
      ${trouble.value && html`<p class="banner" role="alert"><${Icon} name="warn" />${trouble.value}. The data may be stale; reconnecting automatically.</p>`}
      ${is?.level === "bad" && name !== "overview" && !trouble.value && html`
        <a class="banner bad" href="#/overview" role="alert"><${Icon} name="warn" /><span><strong>${is.title}.</strong> ${is.text}</span></a>`}
      <${View} rest=${rest} own=${OWN} />
    </main>
    ${palette.value && html`<${Palette} />`}`;
}

function decoded(part) {
  try { return decodeURIComponent(part); } catch { return part; }
}

/** Leads to any page, node, key or room by some of its letters. */
function Palette() {
  const box = useRef(), [text, setText] = useState(""), [found, setFound] = useState([]);
  useEffect(() => { box.current.showModal(); }, []);
  useEffect(() => {
    let gone = false;
    (async () => {
      const fits = ([, name]) => name.toLowerCase().includes(text.toLowerCase());
      const places = [
        ...shown.map(([name, page]) => [name, page.title, `#/${name}`]),
        ...(status.value?.nodes ?? []).map((node) => ["nodes", node.name, `#/nodes/${encodeURIComponent(node.name)}`]),
      ].filter(fits);
      const none = { items: [] }, offered = (name, fields) => (text ? query(name, fields).catch(() => none) : none);
      const [keys, rooms] = await Promise.all([
        offered("kv/list", { prefix: text, limit: 6, keys_only: true }), offered("chat/rooms", { limit: 500 }),
      ]);
      if (gone) return;
      setFound([
        ...places,
        ...rooms.items.map((room) => ["chat", room.room, `#/chat/${encodeURIComponent(room.room)}`]).filter(fits).slice(0, 4),
        ...keys.items.map((key) => ["keys", key.key, `#/keys/${encodeURIComponent(key.key)}`]),
      ].slice(0, 12));
    })();
    return () => { gone = true; };
  }, [text]);
  const go = (address) => { palette.value = false; location.hash = address; };
  return html`
    <dialog ref=${box} class="palette" aria-label="Go to" onClose=${() => { palette.value = false; }}
      onClick=${(event) => { if (event.target === box.current) box.current.close(); }}>
      <form onSubmit=${(event) => { event.preventDefault(); if (found[0]) go(found[0][2]); }}>
        <input autofocus placeholder="A page, a node, a room, a key …" aria-label="Go to" value=${text} onInput=${(event) => setText(event.target.value)} />
      </form>
      <ul class="rows">${found.map(([icon, name, address], at) => html`
        <li key=${address}><a href=${address} class=${at ? "" : "first"} onClick=${() => go(address)}><${Icon} name=${icon} /><span>${name}</span></a></li>`)}</ul>
    </dialog>`;
}

let late = null; // Why an address that signs in did not.

function SignIn() {
  const [problem, setProblem] = useState(late), [byToken, setByToken] = useState(false);
  useEffect(() => { late = null; }, []);
  const go = async (event) => {
    event.preventDefault();
    const { user, password, token } = event.target.elements;
    try {
      await signIn(byToken ? { token: token.value } : { user: user.value, password: password.value });
    } catch (error) {
      setProblem(error.message);
    }
  };
  return html`
    <main class="door" id="main"><form class="card" onSubmit=${go}>
      <img src="/page/icon.svg" alt="" width="44" height="44" />
      <h1>Sign in</h1>
      ${byToken ? html`<label>A token<input name="token" type="password" required autofocus autocomplete="off" /></label>` : html`
        <label>Name<input name="user" required autofocus autocomplete="username" /></label>
        <label>Password<input name="password" type="password" required autocomplete="current-password" /></label>`}
      ${problem && html`<p class="problem" role="alert">${problem}</p>`}
      <button class="button">Sign in</button>
      <button type="button" class="quiet" onClick=${() => { setByToken(!byToken); setProblem(null); }}>${byToken ? "With a name and a password" : "With a token"}</button>
      <p class="hint">From a terminal without either: <${Command}>raftos dashboard<//></p>
    </form></main>`;
}

const App = () => (me.value === null ? html`<${SignIn} />` : html`<${Frame} />`);

// Keys

let after = 0;
addEventListener("keydown", (event) => {
  if ((event.ctrlKey || event.metaKey) && event.key === "k") {
    event.preventDefault();
    palette.value = me.value !== null;
    return;
  }
  if (event.target.matches("input, textarea, select") || event.ctrlKey || event.metaKey || event.altKey || me.value === null) return;
  if (event.key === "/") {
    event.preventDefault();
    const filter = document.getElementById("find");
    if (filter) filter.focus();
    else palette.value = true;
    return;
  }
  if (event.key === "g") {
    after = Date.now();
    return;
  }
  const found = Date.now() - after < 1500 && shown.find(([name]) => shortcut(name) === event.key);
  if (found) {
    after = 0;
    location.hash = `#/${found[0]}`;
  }
});
addEventListener("hashchange", () => { place.value = location.hash; });

// `#enter=CODE/place`: signed in by a terminal, or by the page of another member. The code is good once.
const [, code, wanted] = location.hash.match(/^#enter=([^/]*)(.*)$/) ?? [];
if (code !== undefined) {
  window.history.replaceState(null, "", `#${wanted || "/overview"}`);
  place.value = location.hash;
}
try {
  if (code) await useCode(code);
} catch { // Whoever is signed in stays so, all others are asked.
  late = "This link was already used or has expired: run the command again, or sign in.";
}
if (me.value !== null) start();
render(html`<${App} />`, document.getElementById("app"));
