// The sign-in form. Without a quorum it offers a token, because every other login needs a write.

import { Command, html, useEffect, useState } from "../lib.js";
import { hasLostQuorum, signIn, signInProblem } from "../live.js";

const PROBE_MS = 2000;

/** Whether the member that serves the page has no quorum. */
function useOutage() {
  const [isOutage, setOutage] = useState(false);
  useEffect(() => {
    const probe = async () => setOutage(await hasLostQuorum());
    probe();
    const timer = setInterval(probe, PROBE_MS);
    return () => clearInterval(timer);
  }, []);
  return isOutage;
}

/** Explains an error that is no rejection of the credential. */
function unavailable(error, consequence) {
  if (error.code === "no_quorum") return `This member has no quorum, so ${consequence}.`;
  if (error.status) return error.message;
  return "The member did not respond. Try again.";
}

/** The message for a link of `raftos dashboard` that did not sign the browser in. */
export const linkProblem = (error) =>
  error.status === 401
    ? "This link was already used or has expired: run the command again, or sign in."
    : unavailable(error, "the link cannot sign you in");

/** The message for a failover that did not pass the login on. */
export const failoverProblem = (error) =>
  error.status === 401
    ? "The dashboard moved here because its member failed, but its login has expired or ended. Sign in again."
    : unavailable(error, "it cannot take over your login from the member that failed");

const OutageNotice = () => html`
  <div class="alarm" role="status">
    <p>
      <strong>No quorum.</strong> Links and passwords work again when a majority of the members is back. Until
      then, a token opens a read-only view. Print yours with <${Command}>raftos token show<//>
    </p>
  </div>`;

const TokenField = () => html`
  <label>A token<input name="token" type="password" required autofocus autocomplete="off" /></label>`;

const PasswordFields = () => html`
  <label>Name<input name="user" required autofocus autocomplete="username" /></label>
  <label>Password<input name="password" type="password" required autocomplete="current-password" /></label>`;

export function SignIn() {
  const isOutage = useOutage();
  const [byToken, setByToken] = useState(false);
  const [isBusy, setBusy] = useState(false);
  const submit = async (event) => {
    event.preventDefault();
    const credentials = Object.fromEntries(new FormData(event.target));
    signInProblem.value = null;
    setBusy(true);
    try {
      await signIn(credentials);
    } catch (error) {
      const consequence = byToken
        ? "it accepts only tokens that it already knows, and this is not one"
        : "it cannot check a password";
      signInProblem.value = unavailable(error, consequence);
    }
    setBusy(false);
  };
  const switchMethod = () => {
    setByToken(!byToken);
    signInProblem.value = null;
  };
  return html`
    <main class="door" id="main">
      <form class="card" onSubmit=${submit}>
        <img src="/page/icon.svg" alt="" width="44" height="44" />
        <h1>Sign in</h1>
        ${isOutage && html`<${OutageNotice} />`}
        <${byToken ? TokenField : PasswordFields} />
        ${signInProblem.value && html`<p class="problem" role="alert">${signInProblem.value}</p>`}
        <button class="button" disabled=${isBusy}>Sign in</button>
        <button type="button" class="quiet" onClick=${switchMethod}>
          ${byToken ? "With a name and a password" : "With a token"}
        </button>
        ${!isOutage && html`<p class="hint">From a terminal without either: <${Command}>raftos dashboard<//></p>`}
      </form>
    </main>`;
}
