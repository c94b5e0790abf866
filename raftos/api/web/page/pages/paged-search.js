// Reads a page of a list of files, filtered by a part of the name. Members cannot filter by that.

import { useEffect, useState } from "../lib.js";
import { grantChanges, on, query } from "../live.js";

const GATHER_MS = 300;
/** A member that is starting needs about this long. */
const RETRY_MS = 2000;
/** A search without a response for this long no longer holds back the next one. */
const STALLED_MS = 1000;

/** Reads on until a page has matches. Even without a filter, a list can return an empty page before its last. */
async function findPage({ list, field, limit, path, position, text }, mayContinue) {
  const matches = (item) => item[field].toLowerCase().includes(text.toLowerCase());
  const page = { items: [], next: position };
  do {
    const found = await query(list, { path, after: page.next, limit });
    page.items.push(...found.items.filter(matches));
    page.next = found.next;
  } while (page.next && page.items.length < limit && mayContinue());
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
    let busyUntilMs = 0;
    let started = 0;
    let shown = 0; // Searches can end out of order.
    const mayContinue = () => {
      busyUntilMs = Date.now() + STALLED_MS;
      return isCurrent;
    };
    const report = (error) => {
      const isGone = [403, 404].includes(error.status);
      const isMissing = error.status === 404;
      setFound((old) => ({ page: isGone ? undefined : old.page, problem: error.message, isMissing }));
      if (!(error.status < 500)) setTimeout(() => (isOutdated = true), RETRY_MS);
    };
    const renew = async () => {
      if (!isOutdated || Date.now() < busyUntilMs) return;
      isOutdated = false;
      busyUntilMs = Date.now() + STALLED_MS;
      started += 1;
      const search = started;
      const { page, error } = await findPage(wanted, mayContinue).then(
        (result) => ({ page: result }),
        (failure) => ({ error: failure }),
      );
      if (search === started) busyUntilMs = 0;
      if (!isCurrent || search < shown) return;
      shown = search;
      if (error) report(error);
      else setFound({ page });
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
