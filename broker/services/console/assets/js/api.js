// The queries of the console.

import { parseResponse } from "./exact-json.js";
import * as session from "./session.js";
import * as store from "./store.js";

/** A refusal, with its status. 0: the node could not be reached. */
export class ApiError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

export const TOKEN_REFUSED = "The token is invalid or has expired. Please sign in again.";

async function call(method, path, body, signal) {
  if (!(await session.renewIfExpired())) throw new ApiError(0, "The session can't be renewed right now.");
  if (store.session && !session.current()) session.end(TOKEN_REFUSED);
  // A page that is being replaced sends nothing more.
  if (session.isOver) return new Promise(() => {});
  let response;
  try {
    response = await fetch("api/" + path, {
      method,
      signal,
      headers: { authorization: `Bearer ${session.current() ?? ""}`, ...(body ? { "content-type": "application/json" } : {}) },
      body: body ? JSON.stringify(body) : undefined,
      cache: "no-store",
      credentials: "omit",
    });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new ApiError(0, "The node can't be reached.");
  }
  const answer = parseResponse(await response.text().catch(() => ""));
  if (response.ok) return answer;
  if (response.status === 401) {
    if (store.session) session.end(TOKEN_REFUSED);
    else session.forget();
  }
  throw new ApiError(response.status, answer?.error?.text ?? `The request failed with status ${response.status}.`);
}

export const get = (path, signal) => call("GET", path, undefined, signal);
export const post = (path, body) => call("POST", path, body);
export const patch = (path, body) => call("PATCH", path, body);
export const remove = (path) => call("DELETE", path);

/** How long an action waits for the polls in flight. A poll that hangs must not block the action. */
const POLL_WAIT_MS = 10_000;
/** @type {Set<Promise<unknown>>} */
const pollsInFlight = new Set();
let pauses = 0;

/**
 * Runs an action while polling is paused, so that a page doesn't request an item that it is deleting.
 * @param {() => Promise<unknown>} action
 * @returns {Promise<void>}
 */
export async function withoutPolling(action) {
  pauses += 1;
  try {
    await Promise.race([Promise.all(pollsInFlight), new Promise((resolve) => { setTimeout(resolve, POLL_WAIT_MS); })]);
    await action();
  } finally {
    // If the action has navigated, the page is left in a later task.
    setTimeout(() => { pauses -= 1; });
  }
}

/** Calls `work` now and then every `ms`, while the page is seen, until the returned function is called. */
export function poll(ms, work) {
  let timer = 0;
  let stopped = false;
  const control = new AbortController();
  async function round() {
    const isFirst = timer === 0;
    if (!document.hidden && (isFirst || pauses === 0)) {
      const request = work(control.signal).catch((error) => {
        if (error.name !== "AbortError") console.warn(error.message);
      });
      pollsInFlight.add(request);
      await request;
      pollsInFlight.delete(request);
    }
    if (!stopped) timer = setTimeout(round, ms);
  }
  round();
  return () => {
    stopped = true;
    control.abort();
    clearTimeout(timer);
  };
}
