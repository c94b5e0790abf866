// Finds `@name` in a chat message. `raftos/common/mentions.py` has the same rule.

import { html } from "../lib.js";

const WORD = "\\p{L}\\p{N}_";

function characterPattern(character) {
  if (/[a-zA-Z]/.test(character)) return `[${character.toLowerCase()}${character.toUpperCase()}]`;
  return `\\u{${character.codePointAt(0).toString(16)}}`;
}

/** Matches `@name` as a whole word, so neither in `bob@ann.org` nor in `@anna`. ASCII case is ignored. */
export function mentionPattern(name) {
  const letters = [...name].map(characterPattern).join("");
  return new RegExp(`(?<![${WORD}@])(@${letters})(?![.@\\-]?[${WORD}])`, "u");
}

/** A message's text, in which another sender's mentions of `name` are highlighted. */
export function highlighted({ sender, text }, name) {
  if (sender === name || !text.includes("@")) return text;
  return text.split(mentionPattern(name)).map((part, at) => (at % 2 ? html`<mark>${part}</mark>` : part));
}
