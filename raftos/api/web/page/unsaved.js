// Asks before a navigation discards work that exists only in this page, such as an edit or an upload.

import { useLayoutEffect } from "./lib.js";

let question = null;
let loss = null;

/**
 * Asks `text` before the user leaves the component. With null, the user leaves without a question.
 * `consequence` completes a failover's question, "Continue on another member and …?".
 */
export function useLeaveQuestion(text, consequence = null) {
  useLayoutEffect(() => {
    question = text;
    loss = consequence;
    return allowLeaving;
  }, [text]);
}

export const hasUnsavedWork = () => question !== null;

export const consequenceOfLeaving = () => (hasUnsavedWork() && loss) || "discard your unsaved input";

export const confirmLeaving = () => question === null || confirm(question);

/** Call this before navigating if the work was saved, or if the user has already confirmed. */
export function allowLeaving() {
  question = null;
}

addEventListener("beforeunload", (event) => {
  if (hasUnsavedWork()) event.preventDefault();
});
