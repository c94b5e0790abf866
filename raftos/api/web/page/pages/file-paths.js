// The paths of files, and their URLs in the API and in the dashboard.

import { to } from "../lib.js";

export const under = (folder, name) => (folder === "/" ? `/${name}` : `${folder}/${name}`);

export const parentOf = (path) => path.slice(0, path.lastIndexOf("/")) || "/";

export const isWithin = (path, folder) => `${path}/`.startsWith(under(folder, ""));

export const contentUrl = (path) => `/v1/files/content${path.split("/").map(encodeURIComponent).join("/")}`;

export const pageOf = (path) => to("files", ...path.split("/").filter(Boolean));
