// Serializes logins between tabs, since each login replaces both the cookie and the stored half of the token.
// `navigator.locks` would need TLS, so the lock is a lease in `localStorage`.

const LOCK = "raftos-login-lock";
/** Longer than the requests of one login may take. */
const LEASE_MS = 20_000;
const SETTLE_MS = 100;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function loginFinished() {
  const deadline = Date.now() + LEASE_MS;
  while (Date.now() < Math.min(deadline, parseInt(localStorage.getItem(LOCK) ?? "0", 10)))
    await sleep(SETTLE_MS);
}

export async function withLoginLock(action) {
  let lease;
  do {
    await loginFinished();
    lease = `${Date.now() + LEASE_MS} ${Math.random()}`;
    localStorage.setItem(LOCK, lease);
    await sleep(SETTLE_MS);
  } while (localStorage.getItem(LOCK) !== lease);
  try {
    return await action();
  } finally {
    if (localStorage.getItem(LOCK) === lease) localStorage.removeItem(LOCK);
  }
}
