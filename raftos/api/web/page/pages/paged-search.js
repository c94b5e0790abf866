// Reads a page of a list of files, filtered by a part of the name. Members cannot filter by that.

import { useEffect, useState } from "../lib.js";
import { grantChanges, on, query } from "../live.js";

const GATHER_MS = 300;
/** A member that is starting needs about this long. */
const RETRY_MS = 2000;

/** Reads on until a page has matches. Even without a filter, a list can return an empty page before its last. */
async function findPage({ list, field, limit, path, position, text }, isCurrent) {
  const matches = (item) => item[field].toLowerCase().includes(text.toLowerCase());
  const page = { items: [], next: position };
  do {
    const found = await query(list, { path, after: page.next, limit });
    page.items.push(...found.items.filter(matches));
    page.next = found.next;
  } while (page.next && page.items.length < limit && isCurrent());
  return page;
}

/**
 * The `page` after `position` of the query `list` for `path`, or a `problem`. It has the items whose `field` contains
 * `text` in any case, and is renewed when files change.
 */
export function usePagedSearch(wanted) {
  const [found, setFound] = useState({});
  useEffect(() => {
    let isCurrent = true;
    let isOutdated = true;
    let isLoading = false;
    const report = (error) => {
      const isGone = [403, 404].includes(error.status);
      const isMissing = error.status === 404;
      setFound((old) => ({ page: isGone ? undefined : old.page, problem: error.message, isMissing }));
      if (!(error.status < 500)) setTimeout(() => (isOutdated = true), RETRY_MS);
    };
    const renew = async () => {
      if (!isOutdated || isLoading) return;
      isOutdated = false;
      isLoading = true;
      await findPage(wanted, () => isCurrent).then(
        (page) => isCurrent && setFound({ page }),
        (error) => isCurrent && report(error),
      );
      isLoading = false;
    };
    renew();
    const timer = setInterval(renew, GATHER_MS);
    const stop = on("files.", () => (isOutdated = true));
    return () => {
      isCurrent = false;
      clearInterval(timer);
      stop();
    };
  }, [JSON.stringify(wanted), grantChanges.value]);
  return found;
}
