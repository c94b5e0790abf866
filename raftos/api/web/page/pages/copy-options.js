// The field "Other options" of a task's copy, which must not contradict the form's other fields.

/** The options that the form sets itself, and what to do instead. */
const RESERVED = new Map([
  ["spec.argv", "edit Command instead"],
  ["spec.job", "a copy keeps the original's script"],
  ["spec.env.RAFTOS_JOB_INPUTS", "a copy finds its stored inputs itself"],
  ["spec.needs.cpu", "edit Cores instead"],
  ["spec.where.node", "edit Node instead"],
  ["count", "edit Number of tasks instead"],
  ["items", "a copy keeps the original's items or pattern"],
  ["team", "choose a Team instead"],
]);

/** The bytes of a size such as "1GiB" or "500 MB". */
function bytesOf(text) {
  const [, amount, prefix, binary] = text.trim().match(/^(\d+(?:\.\d+)?) *(?:([KMGT])(i)?)?B$/i) ?? [];
  if (!amount) throw new Error(`The memory “${text}” is no size. Write it like "512MiB" or "2GiB".`);
  return Math.round(
    amount * (binary ? 1024 : 1000) ** (prefix ? "KMGT".indexOf(prefix.toUpperCase()) + 1 : 0),
  );
}

function parse(text) {
  try {
    return JSON.parse(text?.trim() || "{}");
  } catch (error) {
    throw new Error(`The other options are not valid JSON: ${error.message}`, { cause: error });
  }
}

/** Returns the options of `tasks.submit` in the field's text. `variables` have fields of their own. */
export function optionsOf(text, variables) {
  const options = parse(text);
  if (options?.constructor !== Object) throw new Error("The other options must be a JSON object.");
  for (const name of ["spec", "spec.env", "spec.needs", "spec.where"]) {
    const value = valueAt(options, name);
    if (value !== undefined && value?.constructor !== Object)
      throw new Error(`${name} must be a JSON object.`);
  }
  const ownFields = variables.map((name) => [`spec.env.${name}`, `edit ${name} instead`]);
  for (const [name, remedy] of [...RESERVED, ...ownFields]) {
    if (valueAt(options, name) !== undefined)
      throw new Error(`Remove ${name} from the other options: ${remedy}.`);
  }
  const needs = options.spec?.needs;
  if (typeof needs?.memory === "string") needs.memory = bytesOf(needs.memory);
  return options;
}

const valueAt = (options, path) => path.split(".").reduce((value, name) => value?.[name], options);
