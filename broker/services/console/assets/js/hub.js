// Calls the hub's REST API as the policy or user that is signed in.

import * as api from "./api.js";
import { discardDialog } from "./dialog.js";
import { parseResponse } from "./exact-json.js";
import * as session from "./session.js";

const API_VERSION = "2021-04-12";
/** A token is renewed this many seconds before it expires. */
const RENEWAL_MARGIN_SECONDS = 20;
/** The header that lets a request discard data, and the hub's hint about that header. */
const CONFIRMED = { "fleetline-confirm": "discard" };
const CONFIRMATION_HINT = /[;,] to confirm, repeat the request.*$/s;

/** @type {{authorization: string, expires: number, host: string, session: string} | null} */
let token = null;

/** @type {{session: string, answer: Promise<any>} | null} Concurrent calls share one request, because each is audited. */
let pending = null;

/** The token for the REST API. It is replaced whenever the session's token changes. */
async function currentToken() {
  const signedIn = session.current();
  if (!token || token.session !== signedIn || token.expires - RENEWAL_MARGIN_SECONDS < Date.now() / 1000) {
    if (!pending || pending.session !== signedIn) pending = { session: signedIn, answer: api.post("hub-token").finally(() => { pending = null; }) };
    token = { ...(await pending.answer), session: signedIn };
  }
  return token;
}

/** The hub's name in connection strings. */
export const host = async () => (await currentToken()).host;

/**
 * A path with a query. A list repeats its parameter, and a missing value leaves it out.
 * @param {string} path
 * @param {Record<string, any>} parameters
 */
export function withQuery(path, parameters) {
  // Unlike `URLSearchParams`, this never writes a space as a plus sign, which the hub reads as itself.
  const pairs = Object.entries(parameters).flatMap(([name, values]) => [values ?? []].flat().map((value) => `${name}=${encodeURIComponent(value)}`));
  return `${path}?${pairs.join("&")}`;
}

/** @param {string} path */
const url = (path) => `../${path}${path.includes("?") ? "&" : "?"}api-version=${API_VERSION}`;

/**
 * In the error format of Azure IoT Hub, the message is itself JSON. Other routes send plain text.
 * @param {string} message
 * @returns {string}
 */
const unwrapped = (message) => parseResponse(message)?.message ?? message;

/** @param {Response} response */
async function errorOf(response) {
  const answer = await response.json().catch(() => null);
  if (response.status === 401) token = null;
  const message = answer?.Message ?? answer?.message ?? answer?.error?.message ?? answer?.error ?? `The request failed with status ${response.status}.`;
  return Object.assign(new api.ApiError(response.status, unwrapped(message)), { details: answer?.error?.details });
}

/**
 * Reads a streamed answer with one JSON value per line, until `signal` or the hub ends it.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(value: any) => void} onLine
 */
export async function follow(path, signal, onLine) {
  const { authorization } = await currentToken();
  const response = await fetch(url(path), { headers: { authorization }, cache: "no-store", credentials: "omit", signal });
  if (!response.ok) throw await errorOf(response);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const lines = (rest + piece.value).split("\n");
    rest = lines.pop();
    lines.filter(Boolean).forEach((line) => onLine(JSON.parse(line)));
  }
}

/**
 * Sends a request, and returns the body (parsed and as text), the ETag and the headers of the answer.
 * If the hub says that the request would discard data, the user decides.
 * @param {string} method
 * @param {string} path
 * @param {object | string} [body] An object is sent as JSON, and a string as it is.
 * @param {Record<string, string>} [headers]
 * @returns {Promise<{body: any, text: string, etag: string, headers: Headers}>}
 */
export async function ask(method, path, body, headers = {}) {
  const { authorization } = await currentToken();
  const isText = typeof body === "string";
  const contentType = body === undefined ? {} : { "content-type": isText ? "text/plain; charset=utf-8" : "application/json" };
  let response;
  try {
    response = await fetch(url(path), {
      method,
      headers: { authorization, ...contentType, ...headers },
      body: isText ? body : JSON.stringify(body),
      cache: "no-store",
      credentials: "omit",
    });
  } catch {
    throw new api.ApiError(0, "The node can't be reached.");
  }
  if (response.headers.get("fleetline-error-cause") === "would-discard") {
    const refusal = (await errorOf(response)).message.replace(CONFIRMATION_HINT, "");
    if (!(await discardDialog(refusal))) throw new api.ApiError(response.status, "Nothing was changed.");
    return ask(method, path, body, { ...headers, ...CONFIRMED });
  }
  if (!response.ok) throw await errorOf(response);
  const text = await response.text().catch(() => "");
  return { body: parseResponse(text), text, etag: response.headers.get("etag") ?? "*", headers: response.headers };
}

/**
 * Sends a request, and returns the body of the answer.
 * @param {Parameters<typeof ask>} request
 */
export const call = async (...request) => (await ask(...request)).body;

/**
 * The first rows of a list that has the header `x-ms-continuation`. A page can be short or empty although more pages follow.
 * @param {string} method
 * @param {string} path
 * @param {number} wanted The result has fewer rows only if the list has no more.
 * @param {object} [body]
 * @returns {Promise<any[]>}
 */
export async function firstRows(method, path, wanted, body) {
  const rows = [];
  let continuation = null;
  do {
    const position = continuation ? { "x-ms-continuation": continuation } : {};
    const page = await ask(method, path, body, { "x-ms-max-item-count": String(wanted - rows.length), ...position });
    rows.push(...page.body);
    continuation = page.headers.get("x-ms-continuation");
  } while (continuation && rows.length < wanted);
  return rows;
}
