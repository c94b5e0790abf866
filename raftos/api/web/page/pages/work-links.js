// Links from work to what it reads and writes.

import { html, to } from "../lib.js";
import { pageOf, parentOf } from "./file-paths.js";

export const FileLink = ({ path, text = path }) => html`<a href=${pageOf(path)}>${text}</a>`;

/** The stored file of an item of `each_file`. */
export const inputPath = (item) => `/${item.replace(/^\.\//, "")}`;

/** The folder that contains all matches of a pattern. */
const folderOf = (pattern) => parentOf(pattern.replace(/^(raftos:)?\/*/, "/").split(/[*?[\\]/)[0]);

/** The facts of a task or a trigger that name its inputs, its output folder and its room. */
export const placeFacts = ({ job, output_to: folder, notify: room }) => [
  [
    "Each file",
    job?.each_file ? html`<${FileLink} path=${folderOf(job.each_file)} text=${job.each_file} />` : null,
  ],
  ["Output to", folder && html`<${FileLink} path=${folder} />`],
  ["Notify", room && html`<a href=${to("chat", room)}>${room}</a>`],
];
