// The buttons that rename a file or folder, and delete a folder. Both pass an error to `report`.

import { bytes, counted, html } from "../lib.js";
import { command, query } from "../live.js";
import { pageOf, parentOf, under } from "./file-paths.js";

export function Rename({ path, report }) {
  const rename = async () => {
    const name = prompt("New name, or a path that starts with /", path.split("/").at(-1));
    if (!name) return;
    if (!name.split("/").at(-1).trim()) return report({ bad: "Enter a name that is not only spaces." });
    const target = name.startsWith("/") ? name : under(parentOf(path), name);
    if (target === path) return;
    try {
      await command("files/move", { path, to: target });
      location.hash = pageOf(target);
    } catch (error) {
      report({ bad: error.message });
    }
  };
  return html`<button class="quiet" onClick=${rename}>Rename</button>`;
}

/** The listing may be stale or filtered, and the question must count everything. */
async function contentsOf(path) {
  const folder = await query("files/stat", { path, consistency: "linearizable" });
  return `${counted(folder.files, "file")} (${bytes(folder.size_bytes)})`;
}

export function DeleteFolder({ path, report }) {
  const remove = async () => {
    try {
      const contents = await contentsOf(path);
      const retention = "Files can be restored only while their folder retains deleted files.";
      if (!confirm(`Delete ${path} with its ${contents}? ${retention}`)) return;
      const latest = await contentsOf(path); // The question may have been open for a long time.
      if (latest !== contents && !confirm(`${path} has changed. Delete it with its ${latest}?`)) return;
      await command("files/remove", { path, recursive: true });
      location.hash = pageOf(parentOf(path));
    } catch (error) {
      report({ bad: error.message });
    }
  };
  return html`<button class="quiet danger" onClick=${remove}>Delete the folder</button>`;
}
