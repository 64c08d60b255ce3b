// Sign-in with the hub's OIDC provider: the browser goes to the provider and comes back with a code.
//
// Meanwhile only a random ticket is kept, in this tab's session storage. The node derives all other values from it, and
// exchanges the code for a token.

import { ApiError, get, post } from "./api.js";
import * as session from "./session.js";

const KEPT = "fleetline.ticket";

const page = () => location.origin + location.pathname;

/** The issuer's name, or null when keys alone count. */
export const name = async () => (await get("sign-in").catch(() => null))?.issuer ?? null;

/** Leaves for the issuer's page. */
export async function leave() {
  const ticket = session.encode(crypto.getRandomValues(new Uint8Array(32)));
  const { url } = await post("sign-in", { ticket, page: page() });
  sessionStorage.setItem(KEPT, ticket);
  location.assign(url);
}

/** Completes a sign-in after the provider's redirect, or else resumes this tab's session. Gives an error text, or null. */
export async function comeBack() {
  const said = new URLSearchParams(location.search);
  if (!said.has("state")) {
    if (!(await session.renewIfExpired())) session.forget();
    return null;
  }
  history.replaceState(null, "", location.pathname + "#/overview");
  const ticket = sessionStorage.getItem(KEPT);
  sessionStorage.removeItem(KEPT);
  if (said.has("error")) return `The identity provider says: ${said.get("error_description") ?? said.get("error")}.`;
  if (!ticket) return "This sign-in was begun in another tab.";
  try {
    const { token, renewal } = await post("sign-in/code", { ticket, page: page(), state: said.get("state"), code: said.get("code") ?? "" });
    session.keep(token, renewal);
    return null;
  } catch (error) {
    return error instanceof ApiError && error.status === 401 ? "The sign-in has expired or was rejected. Please try again." : error.message;
  }
}
