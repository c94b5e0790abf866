// Turns task output into styled text: SGR colours, carriage returns, backspaces and line erasure.
// Other escape sequences are dropped. A sequence or a UTF-8 character may be split between writes.

const TOKENS = /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|\x1b[ -/]*[0-~]|([^\x00-\x08\x0a-\x1f\x7f]+)|[^]/g;
const UNFINISHED = /\x1b(?:\[[0-?]{0,64}|\][^\x07\x1b\n]{0,2048}\x1b?|[ -/]?)$/;
const COLOUR_SPACE = /([345]8:2):\d*(?=(?::\d+){3})/g;
const MAX_CHARACTERS = 400_000, MAX_RUNS = 10_000, MAX_COLUMNS = 20_000;
const TRUNCATED = { text: "… for earlier output, search or download the log …\n", stream: "gap", style: {} };
const ATTRIBUTES = {
  1: { fontWeight: "bold" }, 3: { fontStyle: "italic" }, 4: { textDecoration: "underline" },
  22: { fontWeight: "" }, 23: { fontStyle: "" }, 24: { textDecoration: "" }, 39: { color: "" }, 49: { backgroundColor: "" },
};

/** A colour of xterm's palette of 256. */
function indexed(index) {
  if (index < 16) return `var(--ansi${index % 8})`;
  const cube = (step) => [0, 95, 135, 175, 215, 255][Math.floor((index - 16) / step) % 6];
  return `rgb(${index < 232 ? [36, 6, 1].map(cube) : Array(3).fill(8 + 10 * (index - 232))})`;
}

function restyled(before, parameters) {
  const codes = parameters.replace(COLOUR_SPACE, "$1").split(/[;:]/).map(Number);
  let style = { ...before };
  while (codes.length) {
    const code = codes.shift(), group = Math.floor(code / 10), digit = code % 10;
    if (code === 0) style = {};
    else if (code in ATTRIBUTES) Object.assign(style, ATTRIBUTES[code]);
    else if (code === 58) codes.splice(0, codes[0] === 5 ? 2 : 4); // Underline colour.
    else if ([3, 4, 9, 10].includes(group)) {
      const colour = digit < 8 ? indexed(digit) : codes.shift() === 5 ? indexed(codes.shift()) : `rgb(${codes.splice(0, 3)})`;
      // Backgrounds are translucent, so that text stays legible in both themes.
      if (group === 3 || group === 9) style.color = colour;
      else style.backgroundColor = `color-mix(in srgb, ${colour} 25%, transparent)`;
    }
  }
  return style;
}

function merged(cells) {
  const runs = [];
  for (const cell of cells) {
    if (runs.at(-1)?.style === cell.style) runs.at(-1).text += cell.text;
    else runs.push({ ...cell });
  }
  return runs;
}

/** A line without its escape sequences. */
export const printableOf = (line) => Array.from(line.matchAll(TOKENS), ([, , , printable]) => printable ?? "").join("");

export class Terminal {
  #finished = [];
  #line = [];
  #column = 0;
  #streams = {};
  #truncated = false;

  /** Append bytes to a stream; each stream has its own style. */
  write(stream, data) {
    const state = this.#streams[stream] ??= { style: {}, held: "", decoder: new TextDecoder() };
    const input = state.held + state.decoder.decode(data, { stream: true });
    state.held = input.match(UNFINISHED)?.[0] ?? "";
    for (const [token, parameters, action, printable] of input.slice(0, input.length - state.held.length).matchAll(TOKENS)) {
      const cell = (text) => ({ text, stream, style: state.style });
      if (printable) {
        for (const character of printable) {
          this.#line[this.#column++] = cell(character);
          if (this.#column === MAX_COLUMNS) this.#finishLine();
        }
      } else if (token === "\n") {
        this.#line.push(cell("\n"));
        this.#finishLine();
      } else if (token === "\r") this.#column = 0;
      else if (token === "\b") this.#column = Math.max(0, this.#column - 1);
      else if (action === "G") this.#column = Math.min(this.#line.length, (Number(parameters) || 1) - 1);
      else if (action === "m") state.style = restyled(state.style, parameters);
      else if (action === "K") {
        if (parameters !== "1") this.#line.length = this.#column;
        if (Number(parameters)) this.#line.fill(cell(" "), 0, this.#column + 1);
      }
    }
  }

  #finishLine() {
    this.#finished.push(...merged(this.#line));
    this.#line = [];
    this.#column = 0;
  }

  /** The latest output as `{text, stream, style}`; a notice replaces older output. */
  runs() {
    let size = 0;
    const cut = this.#finished.findLastIndex((run) => (size += run.text.length) > MAX_CHARACTERS);
    this.#truncated ||= cut >= 0 || this.#finished.length > MAX_RUNS;
    this.#finished = this.#finished.slice(cut + 1).slice(-MAX_RUNS);
    return merged([...(this.#truncated ? [TRUNCATED] : []), ...this.#finished, ...this.#line]);
  }
}
