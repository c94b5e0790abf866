import { readFileSync } from "node:fs";
import js from "@eslint/js";
import globals from "globals";

const unchecked = readFileSync(new URL("unchecked.txt", import.meta.url), "utf8").match(/raftos\/.*/g);

export default [
  { ignores: unchecked },
  js.configs.recommended,
  { languageOptions: { globals: globals.browser } },
];
