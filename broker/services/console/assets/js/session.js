// Who is signed in: a token in this browser tab's session storage, nowhere else.
//
// A token comes in the address's fragment (`#token=…`, from the command line), which is taken out of the
// address and the history at once; or it is signed here, from a connection string, with WebCrypto. The key
// stays in this function's variables and goes nowhere. Or the node gives it to a user of the OIDC provider
// (`issuer.js`), together with a renewal token that gets the next token before this one expires.
//
// A loaded page serves one session with one set of permissions. When the session ends or changes, the page is loaded again
// (`restart`). That drops all data, drafts, timers and requests, so no other module has anything to clear.

const KEPT = "fleetline.token";
const KEPT_RENEWAL = "fleetline.renewal";
const KEPT_NOTICE = "fleetline.notice";
const TTL_SECONDS = 12 * 3600;
/** The shortest time between two renewals, and the delay after a renewal that got no answer. */
const RETRY_MS = 5000;

let token = null;
let renewal = null;
let renewalTimer = 0;
/** The renewal that is under way. */
let renewing = null;

/** Whether the page is about to be replaced. */
export let isOver = false;

/** Bytes in Base64, as tokens have it. */
export const encode = (bytes) => btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const utf8 = (text) => new TextEncoder().encode(text);

function claims(text) {
  try {
    const part = text.split(".")[1].replaceAll("-", "+").replaceAll("_", "/");
    return JSON.parse(new TextDecoder().decode(Uint8Array.from(atob(part), (c) => c.charCodeAt(0))));
  } catch {
    return null;
  }
}

function isUsable(text) {
  const found = text && claims(text);
  return Boolean(found && found.exp > Date.now() / 1000);
}

/** Takes a token and its renewal token, or forgets the present ones. */
export function keep(text, renewalToken = null) {
  token = text;
  renewal = renewalToken;
  // Browsers delay the timers of hidden tabs by up to a minute, so the renewal comes at half of the remaining time.
  scheduleRenewal(((claims(text)?.exp ?? 0) * 1000 - Date.now()) / 2);
  try {
    for (const [name, value] of [[KEPT, token], [KEPT_RENEWAL, renewal]]) {
      if (value) sessionStorage.setItem(name, value);
      else sessionStorage.removeItem(name);
    }
  } catch {
    // Without storage the token lasts as long as the page.
  }
}

function scheduleRenewal(ms) {
  clearTimeout(renewalTimer);
  if (renewal) renewalTimer = setTimeout(renew, Math.max(ms, RETRY_MS));
}

/** Renews the token. Gives false if the node or the provider didn't answer, so that a later attempt may succeed. */
function renew() {
  renewing ??= requestRenewal().finally(() => { renewing = null; });
  return renewing;
}

async function requestRenewal() {
  const sent = renewal;
  const response = await fetch("api/sign-in/renew", {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ renewal: sent }),
    cache: "no-store",
    credentials: "omit",
  }).catch(() => null);
  const answer = await response?.json().catch(() => null);
  // The user has signed out meanwhile.
  if (renewal !== sent) return true;
  if (response?.ok && answer) {
    const [after, before] = [answer.token, token].map(claims).map((found) => JSON.stringify([found?.role, found?.policies]));
    keep(answer.token, answer.renewal);
    // The menu and the open page were built for the previous role and policies.
    if (after !== before) restart();
  } else if (response && response.status < 500 && response.status !== 429) {
    // The provider has ended the session, or the user has lost the role. The present token lasts until it expires.
    keep(token);
  } else {
    scheduleRenewal(RETRY_MS);
    return false;
  }
  return true;
}

/** Renews a token that has expired, for example while the computer slept. Gives false if that has to be tried again later. */
export const renewIfExpired = async () => (renewal && !isUsable(token) ? renew() : true);

/** The value of a key in the tab's storage, or null. */
function stored(name) {
  try {
    return sessionStorage.getItem(name);
  } catch {
    return null;
  }
}

/** Takes the token from the address, or the one that this tab has. */
export function start() {
  addEventListener("hashchange", () => { if (location.hash.startsWith("#token=")) restart(); });
  // The Back button can revive a page from the browser's cache after a later page of this tab has signed out.
  addEventListener("pageshow", (event) => { if (event.persisted && stored(KEPT) !== token) restart(); });
  const found = /^#token=([\w.-]+)$/.exec(location.hash);
  if (found) {
    history.replaceState(null, "", location.pathname + "#/overview");
    keep(found[1]);
    return;
  }
  keep(stored(KEPT), stored(KEPT_RENEWAL));
}

/** The token, or null. */
export const current = () => (isUsable(token) ? token : null);

/** Forgets a token that has opened no session. */
export const forget = () => keep(null);

/** Replaces the page by a new one, which starts with the token in the address or in the tab's storage. */
export function restart() {
  if (isOver) return;
  isOver = true;
  [token, renewal] = [null, null];
  clearTimeout(renewalTimer);
  // The new page may take a while.
  document.documentElement.hidden = true;
  location.reload();
}

/** Ends the session. The sign-in form shows `notice`. */
export function end(notice) {
  if (isOver) return;
  try {
    sessionStorage.clear();
    sessionStorage.setItem(KEPT_NOTICE, notice);
  } catch {
    // Without storage there is nothing to clear, and the form has no notice.
  }
  restart();
}

/** Why the previous session of this tab has ended, or null. It is returned only once. */
export function takeNotice() {
  const notice = stored(KEPT_NOTICE);
  if (notice) sessionStorage.removeItem(KEPT_NOTICE);
  return notice;
}

/** Signs a token from a connection string of a shared access policy. */
export async function signIn(text) {
  const parts = new Map();
  for (const part of text.trim().split(";")) {
    const at = part.indexOf("=");
    if (at > 0) parts.set(part.slice(0, at).trim().toLowerCase(), part.slice(at + 1).trim());
  }
  const policy = parts.get("sharedaccesskeyname");
  const key = parts.get("sharedaccesskey");
  if (!policy || !key) {
    throw new Error(parts.has("deviceid")
      ? "This is a device's connection string. The console needs the connection string of a shared access policy."
      : "The connection string must contain SharedAccessKeyName and SharedAccessKey.");
  }
  if (!globalThis.crypto?.subtle) throw new Error("To sign in with a key, open the console over HTTPS or on localhost.");
  let bytes;
  try {
    bytes = Uint8Array.from(atob(key), (c) => c.charCodeAt(0));
  } catch {
    throw new Error("SharedAccessKey is not Base64.");
  }
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const signing = await crypto.subtle.importKey("raw", bytes, algorithm, false, ["sign"]);
  const now = Math.floor(Date.now() / 1000);
  const body = { aud: "console", exp: now + TTL_SECONDS, sub: policy };
  const signed = [{ alg: "HS256", typ: "JWT" }, body].map((part) => encode(utf8(JSON.stringify(part)))).join(".");
  const signature = await crypto.subtle.sign("HMAC", signing, utf8(signed));
  keep(`${signed}.${encode(new Uint8Array(signature))}`);
}
