// Secrets. The page writes values but never reads them.

import { namesHint, usePermissions, writable } from "../access.js";
import { Field, Form, Remove, useAction } from "../form.js";
import { date, html, useEffect, useFilter, useState } from "../lib.js";
import { command, query, useAnswer } from "../live.js";
import { Filter, Pager, ResultTable } from "../table.js";

const MAX_BYTES = 64 * 1024;

async function encodedValue(text, file) {
  if (Boolean(text) === Boolean(file.name)) throw new Error("Enter a value, or choose a file.");
  const content = file.name ? file : new Blob([text]);
  if (content.size > MAX_BYTES) throw new Error("A secret has at most 64 KiB.");
  return btoa(
    Array.from(new Uint8Array(await content.arrayBuffer()), (byte) => String.fromCharCode(byte)).join(""),
  );
}

export function Secrets({ rest: [chosen = ""] }) {
  const action = useAction();
  const [prefix, setPrefix] = useFilter("secret", chosen);
  const [after, setAfter] = useState(null);
  useEffect(() => setPrefix(chosen || prefix), [chosen]);
  useEffect(() => setAfter(null), [prefix]);
  const secrets = useAnswer("secrets/list", { prefix, after }, "poll", action.changes);
  const { places } = usePermissions("secret");
  const mayDelete = (name) => writable(places).some((place) => name.startsWith(place.name));

  const save = async ({ name, value, file }) => {
    const value_base64 = await encodedValue(value, file);
    const { items } = await query("secrets/list", { prefix: name, limit: 1, consistency: "linearizable" });
    const expect_version = items[0]?.name === name ? items[0].version : 0;
    if (expect_version && !confirm(`Replace the secret ${name}? Its current value is lost.`)) return null;
    const { version } = await command("secrets/set", { name, value_base64, expect_version });
    return `Stored version ${version} of ${name}.${version > 1 ? " Services keep the old value until they restart." : ""}`;
  };
  // A password field would silently drop the line breaks of a pasted key.
  const rejectLines = (event) => {
    if (!/[\r\n]./.test(event.clipboardData.getData("text").trim())) return;
    event.preventDefault();
    action.run(() => Promise.reject(new Error("This value has several lines. Choose its file instead.")));
  };
  const remove = (name) => async () => {
    await command("secrets/remove", { name });
    const { items } = await query("services/list").catch(() => ({ items: [] }));
    const users = items.filter((service) => service.secrets?.includes(name)).map((service) => service.name);
    const warning = `These services cannot start new instances until it is set again: ${users.join(", ")}`;
    return [`Deleted ${name}.`, users.length > 0 && warning];
  };
  const columns = {
    Name: (each) => each.name,
    Version: (each) => each.version,
    Updated: (each) => date(each.updated_ms),
    Action: ({ name }) =>
      !mayDelete(name)
        ? null
        : html`<${Remove} action=${action} name=${name} remove=${remove(name)}
      question=${`Delete the secret ${name}? Tasks that need it can no longer start.`} />`,
  };
  return html`
    <section class="card">
      <header><h1>Secrets</h1><${Filter} label="Start of the name" value=${prefix} set=${setPrefix} /></header>
      <${ResultTable} found=${secrets} columns=${columns} empty="No secrets that you may read" />
      <${Pager} position=${after} next=${secrets.answer?.more && secrets.answer.items.at(-1).name} set=${setAfter} />
      ${action.message}
    </section>
    ${
      writable(places).length > 0 &&
      html`
      <${Form} title="Store a secret" button="Store" action=${action} submit=${save}>
        <${Field} label="Name" name="name" required autocomplete="username" hint=${namesHint(places)} />
        <${Field} label="Value" name="value" type="password" autocomplete="new-password" onPaste=${rejectLines} />
        <${Field} label="Or a file" name="file" type="file" hint="Stored byte for byte, up to 64 KiB." />
      <//>`
    }`;
}
