// A page for every domain that has none of its own, made of the description that the member serves: its lists are
// tables that renew themselves, its commands forms. A new domain is there as soon as its file is.

import { Empty, Icon, Loading, Said, date, html, number, signal, to, useEffect, useState } from "../lib.js";
import { ask, command, may, query, useAnswer } from "../live.js";
import { Pager, Table } from "../table.js";

const described = signal(null);

const named = (api, schema) => (schema?.$ref ? api.components.schemas[schema.$ref.split("/").at(-1)] : schema);
const answerOf = (api, get) => named(api, get.responses[200].content?.["application/json"]?.schema);
const kind = (schema) => [schema.type ?? schema.anyOf?.map((each) => each.type)].flat(2).find((type) => type && type !== "null") ?? "string";
const words = (name) => name.replaceAll("_", " ");
/** The sentence that opens a domain's file, without the name that stands beside it. */
const about = (tag) => tag?.description.replace(/^[\w ]+: (.)/, (_, first) => first.toUpperCase());
const verb = (path) => words(path.split("/").slice(3).join(" ") || path.split("/").at(-1));

/** Whether a query answers without being told what about: a list, or nothing to be told. */
function asksNothing(api, get) {
  const own = (get.parameters ?? []).filter((each) => !each.$ref);
  return !own.some((each) => each.required) && (!own.length || "items" in (answerOf(api, get)?.properties ?? {}));
}

export function More({ own, rest: [name] }) {
  useEffect(() => {
    let gone = false;
    (async () => {
      while (!described.value && !gone) {
        try { described.value = await ask("/openapi.json", { wait_ms: 20_000 }); } catch { await new Promise((go) => { setTimeout(go, 1000); }); }
      }
    })();
    return () => { gone = true; };
  }, []);
  const api = described.value;
  if (!api) return html`<h1>${name ?? "More"}</h1><${Loading} />`;
  const tags = api.tags.filter((tag) => Object.keys(api.paths).some((path) => path.startsWith(`/v1/${tag.name}/`)));
  if (!name) {
    return html`
      <section class="card"><header><h1>More</h1><a class="quiet" href="/docs">The API</a></header>
        <ul class="rows about">
          ${tags.filter((tag) => !own.includes(tag.name)).map((tag) => html`
          <li><a href=${to("more", tag.name)}><span><b>${tag.name}</b> <small>${about(tag)}</small></span></a></li>`)}</ul></section>`;
  }
  const paths = Object.entries(api.paths).filter(([path]) => path.startsWith(`/v1/${name}/`));
  const asking = paths.filter(([, path]) => path.get && answerOf(api, path.get)), posts = may("user") ? paths.filter(([, path]) => path.post) : [];
  const forms = (title, found, how) => found.length > 0 && html`
    <section class="card"><header><h2>${title}</h2></header>${found.map(([path, does]) => html`<${Form} key=${path} api=${api} path=${path} does=${does[how]} />`)}</section>`;
  return html`
    <header class="verdict"><a class="back shown" href=${to("more")} aria-label="Back"><${Icon} name="back" /></a><div><h1>${name}</h1><p>${about(tags.find((tag) => tag.name === name))}</p></div></header>
    ${asking.filter(([, { get }]) => asksNothing(api, get)).map(([path, { get }]) => html`<${Listing} key=${path} name=${name} path=${path} get=${get} />`)}
    ${forms("Look up", asking.filter(([, { get }]) => !asksNothing(api, get)), "get")}
    ${forms("Change", posts, "post")}`;
}

const isDate = (name, value) => /_(ms|at)$/.test(name) && value > 1e12;
/** A field's name without `_ms`: its values are shown as dates, or with their unit. */
const heading = (name) => words(name.replace(/_ms$/, ""));

function shown(name, value) {
  if (value == null || value === "") return "–";
  if (isDate(name, value)) return date(value);
  if (typeof value === "number") return `${number(value)}${name.endsWith("_ms") ? " ms" : ""}`;
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}

/** An answer, whatever it is of: a table if it is a list, else its facts. */
function Answer({ answer, hasPager }) {
  const { items } = answer, facts = Object.entries(answer);
  if (!Array.isArray(items)) {
    return facts.length ? html`<dl class="facts">${facts.map(([label, fact]) => html`<div><dt>${heading(label)}</dt><dd>${shown(label, fact)}</dd></div>`)}</dl>` : html`<p>Done</p>`;
  }
  if (!items.length) return html`<${Empty} title="Nothing here" />`;
  const rows = items.map((item) => (item && typeof item === "object" ? item : { item })), columns = Object.keys(Object.assign({}, ...rows));
  return html`
    <${Table} items=${rows} columns=${Object.fromEntries(columns.map((column) => [heading(column), (row) => shown(column, row[column])]))} />${!hasPager && (answer.cursor || answer.next || answer.more) && html`<p class="hint">There are more.</p>`}`;
}

/** Questions about the state may be answered by this member alone; those to the member take no such word. */
const consistency = (get) => ((get.parameters ?? []).some((each) => each.$ref?.endsWith("consistency")) ? {} : { consistency: null });

function Listing({ name, path, get }) {
  const [cursor, setCursor] = useState(null), hasPager = (get.parameters ?? []).some((each) => each.name === "cursor");
  const { answer, problem } = useAnswer(path.slice("/v1/".length), { ...consistency(get), cursor }, `${name}.`);
  return html`
    <section class="card"><header><h2>${get.summary}</h2></header>
      ${problem && html`<p class="problem">${problem}</p>`}${answer && html`<${Answer} answer=${answer} hasPager=${hasPager} />`}
      ${hasPager && html`<${Pager} position=${cursor} next=${answer?.cursor} set=${setCursor} />`}
    </section>`;
}

const SECRET_FIELD = /^(password|current|token|value|cluster_secrets|store_keys)$/;
const HIDDEN = new Set(["request_id", "type"]);

/** What a command or a question takes: names with their schema, and which of them have to be there. */
function taken(api, does) {
  if (!does.requestBody) {
    const own = (does.parameters ?? []).filter((each) => !each.$ref);
    return [own.map((each) => [each.name, { description: each.description, ...each.schema }]), own.filter((each) => each.required).map((each) => each.name)];
  }
  const schema = named(api, does.requestBody.content["application/json"].schema);
  return [Object.entries(schema.properties ?? {}).filter(([name]) => !HIDDEN.has(name)), schema.required ?? []];
}

function Form({ api, path, does }) {
  const [said, setSaid] = useState(null), [fields, required] = taken(api, does), name = path.slice("/v1/".length);
  const go = async (event) => {
    event.preventDefault();
    const given = {}, { elements } = event.target;
    try {
      for (const [label, field] of fields) {
        const box = elements[label], type = kind(field);
        if (type === "boolean") given[label] = box.checked;
        else if (box.value === "") continue;
        else if (type === "integer" || type === "number") given[label] = Number(box.value);
        else given[label] = does.requestBody && (type === "array" || type === "object") ? JSON.parse(box.value) : box.value;
      }
      if (does.requestBody && !confirm(`Run ${name}? ${does.summary}`)) return;
      setSaid({ answer: await (does.requestBody ? command(name, given) : query(name, { ...consistency(does), ...given })) });
    } catch (error) {
      setSaid({ bad: error.message });
    }
  };
  const field = ([label, each]) => html`
    <label><span>${words(label)}</span>
      <input name=${label} type=${{ boolean: "checkbox", integer: "number", number: "number" }[kind(each)] ?? (SECRET_FIELD.test(label) ? "password" : "text")} required=${required.includes(label) && kind(each) !== "boolean"}
        defaultChecked=${each.default === true} min=${each.minimum} max=${each.maximum} placeholder=${typeof each.default === "object" ? "" : each.default ?? ""} />
      <small>${each.description}</small></label>`;
  return html`
    <details><summary><b>${verb(path)}</b> <small>${does.summary}</small></summary>
      <form class="form" onSubmit=${go}>${fields.map(field)}<button class="button">${verb(path)}</button></form>
      ${said && html`<div class="answer">${said.answer ? html`<div role="status"><${Answer} answer=${said.answer} /></div>` : html`<${Said} said=${said} />`}</div>`}</details>`;
}
