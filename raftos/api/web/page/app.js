// The frame: who is signed in, which page, and the keys that lead there.

import { Icon, html, render, signal, useEffect } from "./lib.js";
import { isConfirmed, isPartlyUnknown, may, me, signInProblem, signOut, start, status, streaming, trouble, useCode, useCodeWithKept, via } from "./live.js";
import { losses, pageResets } from "./access.js";
import { followTasks } from "./lanes.js";
import { takePassedKept } from "./kept.js";
import { Palette } from "./palette.js";
import { allowLeaving, confirmLeaving } from "./unsaved.js";
import { Chat } from "./pages/chat.js";
import { Events } from "./pages/events.js";
import { Files } from "./pages/files.js";
import { Flows } from "./pages/flows.js";
import { Keys } from "./pages/keys.js";
import { More } from "./pages/more.js";
import { Accounts, Usage } from "./pages/usage.js";
import { Nodes } from "./pages/nodes.js";
import { Overview, verdict } from "./pages/overview.js";
import { Policies } from "./pages/policies.js";
import { Secrets } from "./pages/secrets.js";
import { Services } from "./pages/services.js";
import { Tasks } from "./pages/tasks.js";
import { Teams } from "./pages/teams.js";
import { Tokens } from "./pages/tokens.js";
import { Sessions } from "./pages/sessions.js";
import { SignIn, failoverProblem, linkProblem } from "./pages/sign-in.js";
import { Triggers } from "./pages/triggers.js";
import { Users } from "./pages/users.js";

// `section` starts a part of the sidebar, and `g` then `key` opens the page. A phone's bar has the `main` pages.
// The API's domains that no page names get a generated page under More.
const PAGES = {
  overview: { title: "Overview", view: Overview, key: "o", main: true },
  tasks: { title: "Tasks", view: Tasks, key: "t", main: true, section: "Run", domains: ["tasks"] },
  services: { title: "Services", view: Services, key: "s", main: true, domains: ["services"] },
  flows: { title: "Flows", view: Flows },
  triggers: { title: "Triggers", view: Triggers, domains: ["triggers", "definitions"] },
  sessions: { title: "Sessions", view: Sessions, domains: ["sessions"] },
  files: { title: "Files", view: Files, key: "f", main: true, section: "Store", domains: ["files", "inodes", "chunks"] },
  keys: { title: "Keys", view: Keys, key: "k", domains: ["kv"] },
  secrets: { title: "Secrets", view: Secrets, domains: ["secrets"] },
  chat: { title: "Chat", view: Chat, key: "c", domains: ["chat"] },
  nodes: { title: "Nodes", view: Nodes, key: "n", section: "Monitor", domains: ["members", "agents"] },
  events: { title: "Events", view: Events, key: "e" },
  usage: { title: "Usage", view: Usage, domains: ["usage"] },
  accounts: { title: "Accounts", view: Accounts, domains: ["ledger", "contracts"] },
  teams: { title: "Teams", view: Teams, section: "Manage" },
  tokens: { title: "Tokens", view: Tokens },
  users: { title: "Users", view: Users, role: "admin", domains: ["access", "login"] },
  policies: { title: "Policies", view: Policies, role: "admin" },
  more: { title: "More", view: More, key: "m", role: "viewer" }, // It appears with the links above it, so that it never moves.
};
const OWN = Object.values(PAGES).flatMap((page) => page.domains ?? []);
const permitted = () => Object.entries(PAGES).filter(([, page]) => !page.role || may(page.role));

const place = signal(location.hash);
const palette = signal(false);
const menu = signal(false);

function Frame() {
  const [page, ...rest] = (place.value.replace(/^#\//, "") || "overview").split("/").map(decoded);
  const name = Object.hasOwn(PAGES, page) ? page : "overview", { title, view: View } = PAGES[name];
  const now = status.value, is = verdict(now);
  useEffect(followTasks, [losses.value]);
  useEffect(() => { document.title = `${is && is.level !== "ok" ? "● " : ""}${title} · ${now?.cluster ?? "raftos"}`; });
  return html`
    <a class="skip" href="#main" onClick=${(event) => { event.preventDefault(); document.getElementById("main").focus(); }}>Skip to content</a>
    <nav aria-label="Pages" class=${menu.value ? "open" : ""} onClick=${({ target }) => { menu.value = !menu.value && Boolean(target.closest(".menu")); }}>
      <a class="brand" href="#/overview"><img src="/page/icon.svg" alt="" width="26" height="26" /><span>${now?.cluster ?? "raftos"}</span></a>
      <button class="quiet main search" onClick=${() => { palette.value = true; }}><${Icon} name="search" /><span>Go to <kbd>Ctrl K</kbd></span></button>
      ${permitted().map(([each, { title: label, section, main }]) => html`
        ${section && html`<p class="section">${section}</p>`}
        <a href=${`#/${each}`} class=${main && "main"} aria-current=${each === name ? "page" : null}><${Icon} name=${each} /><span>${label}</span></a>`)}
      <span class="grow"></span>
      <button class="quiet main menu" aria-expanded=${menu.value}><${Icon} name="menu" /><span>Menu</span></button>
      <button class="quiet sign-out" onClick=${() => confirmLeaving() && signOut()} title=${me.value ? `${me.value.name}, ${me.value.role}` : ""}><${Icon} name="out" /><span>Sign out</span></button>
      <p class=${`link ${trouble.value ? "bad" : streaming.value ? "ok" : ""}`}><i></i><span>${trouble.value ? "waiting" : `live, via ${via.value}`}</span></p>
    </nav>
    <main id="main" tabindex="-1" class=${isConfirmed.value ? "" : "unconfirmed"}>
      ${isPartlyUnknown.value && is?.level !== "bad" && html`
        <p class="banner"><${Icon} name="warn" />A part of this page could not be refreshed, so it may be out of date. Retrying automatically.</p>`}
      ${is?.level === "bad" && name !== "overview" && html`
        <div role="alert"><a class="banner bad" href="#/overview"><${Icon} name="warn" /><span><strong>${is.title}.</strong> ${is.text}</span></a></div>`}
      <${View} key=${pageResets.value} rest=${rest} own=${OWN} />
    </main>
    ${palette.value && html`<${Palette} key=${`palette ${losses.value}`} pages=${permitted().map(([each, { title: label }]) => [each, label])} close=${() => { palette.value = false; }} />`}`;
}

function decoded(part) {
  try { return decodeURIComponent(part); } catch { return part; }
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
  const found = Date.now() - after < 1500 && permitted().find(([, page]) => page.key === event.key);
  if (found) {
    after = 0;
    location.hash = `#/${found[0]}`;
  }
});

// A double click acts once, even if the first request has already finished. Only paging may be repeated that fast.
addEventListener("click", (event) => {
  if (event.detail < 2 || !event.target.closest("main button:not(.pager, .wide)")) return;
  event.preventDefault();
  event.stopPropagation();
}, true);

// The browser would leave the dashboard to open a dropped file.
for (const type of ["dragover", "drop"]) {
  addEventListener(type, (event) => {
    if (event.dataTransfer.types.includes("Files") && event.target.type !== "file") event.preventDefault();
  });
}

function followAddress() {
  if (location.hash === place.value) return;
  if (!confirmLeaving()) window.history.pushState(null, "", place.value);
  else if (location.hash.startsWith("#enter=")) {
    allowLeaving();
    location.reload();
  } else place.value = location.hash;
}
for (const type of ["hashchange", "popstate"]) addEventListener(type, followAddress);

// `#enter=CODE/place`: signed in by a terminal, or by the page of another member. The code is good once.
const [, code, keptInAddress, wanted] = location.hash.match(/^#enter=([^/&]*)(?:&kept=([^/]*))?(.*)$/) ?? [];
const keptValues = takePassedKept() ?? keptInAddress; // The latter comes from an older member, during a rolling upgrade.
const resumed = new URLSearchParams(location.search).get("resume");
if (code !== undefined) {
  window.history.replaceState(null, "", `${location.pathname}#${wanted || "/overview"}`);
  place.value = location.hash;
}
try {
  if (keptValues) await useCodeWithKept(code, keptValues);
  else if (code) await useCode(code, resumed);
} catch (error) { // An existing login stays.
  if (me.value === null) signInProblem.value = (resumed ? failoverProblem : linkProblem)(error);
}
if (me.value !== null) start();
render(html`<${App} />`, document.getElementById("app"));
