// Finds `@name` in a chat message. `raftos/common/mentions.py` has the same rule.

import { html } from "../lib.js";

/** Scripts that put no space between a name and the next word or particle. */
const UNSPACED =
  "\\u0e00-\\u0eff\\u1000-\\u109f\\u1780-\\u17ff" + // Thai, Lao, Myanmar and Khmer
  "\\u1100-\\u11ff\\ua960-\\ua97f\\uac00-\\ud7ff" + // Hangul
  "\\u3000-\\u9fff\\uf900-\\ufaff\\uff66-\\uffdc\\u{20000}-\\u{3ffff}"; // Kana and ideographs
const WORD = `(?![${UNSPACED}])[\\p{L}\\p{N}_]`;

function characterPattern(character) {
  if (/[a-zA-Z]/.test(character)) return `[${character.toLowerCase()}${character.toUpperCase()}]`;
  return `\\u{${character.codePointAt(0).toString(16)}}`;
}

/** Matches `@name` as a whole word, so neither in `bob@ann.org` nor in `@anna`. ASCII case is ignored. */
export function mentionPattern(name) {
  const letters = [...name].map(characterPattern).join("");
  return new RegExp(`(?<!${WORD}|@)(@${letters})(?![.@\\-]?${WORD})`, "u");
}

/** A message's text, in which another sender's mentions of `name` are highlighted. */
export function highlighted({ sender, text }, name) {
  if (sender === name || !text.includes("@")) return text;
  return text.split(mentionPattern(name)).map((part, at) => (at % 2 ? html`<mark>${part}</mark>` : part));
}
