// The browser tests of the end of a session: nothing that the page has loaded outlasts it. test.mjs runs them.

import assert from "node:assert/strict";
import { SUPPORT } from "./access-api.mjs";
import { go, press, signOut } from "./admin-tests.mjs";
import { CONNECTION_STRING, token } from "./server.mjs";

/** @typedef {(page: any, server: any) => Promise<void>} Steps */

/** @type {(page: any, name: string, code: string) => Promise<any>} Runs `code` with one of the page's modules as `module`. */
const withModule = (page, name, code) => page.evaluate(`import(new URL("js/${name}.js", document.baseURI).href).then((module) => { ${code} })`);

/** @param {any} server */
function limitToSomeDevices({ admin }) {
  admin.may = { devices: true, twins: true };
  admin.session.permissions = [SUPPORT];
}

/** @param {any} page */
async function signIn(page) {
  await page.locator("#connection-string").fill(CONNECTION_STRING);
  await press(page, "Sign in");
}

/** @type {Record<string, Steps>} Each way leads from the owner's session to that of a user with some devices. */
const ENDS = {
  async "a sign-out"(page, server) {
    await signOut(page);
    assert.equal(await page.evaluate("sessionStorage.length"), 0);
    limitToSomeDevices(server);
    await signIn(page);
  },
  async "a revoked key"(page, server) {
    server.admin.isRevoked = true;
    await page.getByText("The token is invalid or has expired.").waitFor();
    server.admin.isRevoked = false;
    limitToSomeDevices(server);
    await signIn(page);
  },
  async "a token that expires while the API doesn't answer"(page, server) {
    await page.route("**/console/api/**", (/** @type {any} */ route) => route.abort());
    await withModule(page, "session", `module.keep("${token(-1)}")`);
    await page.getByText("The token is invalid or has expired.").waitFor();
    await page.unroute("**/console/api/**");
    limitToSomeDevices(server);
    await signIn(page);
  },
  async "a narrowed policy"(page, server) {
    limitToSomeDevices(server);
  },
  async "another sign-in link"(page, server) {
    server.admin.may = { devices: true };
    await go(page, `#token=${token(600)}`);
  },
  async "a return to a page that the browser has cached"(page, server) {
    server.admin.may = { devices: true };
    await page.evaluate(`sessionStorage.setItem("fleetline.token", "${token(600)}");
      dispatchEvent(new PageTransitionEvent("pageshow", { persisted: true }))`);
  },
};

/** @type {(end: Steps) => Steps} */
const dropsEverything = (end) => async (page, server) => {
  await page.locator(".record").first().waitFor();
  await page.locator(".map").waitFor();
  await withModule(page, "workflows/draft", `new module.Draft("app", "unsaved", {})`);
  // A browser asks about unsaved work only if the user has touched the page. This user would answer "stay".
  await page.locator("#top h1").click();
  page.on("dialog", (/** @type {any} */ question) => {
    page.problems.push(`the page has asked: ${question.type()}`);
    return question.dismiss();
  });
  await page.evaluate("globalThis.isOfPreviousSession = true");

  await end(page, server);
  await page.locator('#nav a[href="#/policies"]').waitFor({ state: "detached" });
  await page.locator('#nav a[href="#/devices"]').waitFor();
  await go(page, "#/overview");
  await page.getByRole("region", { name: "Devices in trouble" }).waitFor();
  assert.deepEqual(await withModule(page, "store", "return [module.records.length, module.places.size, module.status]"), [0, 0, null]);
  assert.equal(await withModule(page, "workflows/draft", "return module.unsavedDrafts().length"), 0);
  assert.equal(await page.evaluate("globalThis.isOfPreviousSession"), undefined);
};

/** @type {Steps} */
async function lateAnswerShowsNothing(page) {
  const { promise: signedOut, resolve } = Promise.withResolvers();
  await page.route("**/hub/settings/policies?*report*", async (/** @type {any} */ route) => {
    await signedOut;
    await route.continue();
  });
  await press(page, "Rotate key");
  const sent = page.waitForRequest((/** @type {any} */ request) => request.method() === "PUT");
  await press(page.getByRole("dialog"), "Rotate key");
  await sent;
  await page.evaluate("globalThis.isOfPreviousSession = true");
  await signOut(page);
  resolve(undefined);
  // The code that waits for the answer, and would show the new keys, is gone.
  assert.equal(await page.evaluate("globalThis.isOfPreviousSession"), undefined);
}

/** @type {[string, string, Steps, string[]][]} */
export const SESSION_TESTS = [];

for (const [name, end] of Object.entries(ENDS)) {
  SESSION_TESTS.push([`session: nothing is left after ${name}`, "#/overview", dropsEverything(end), ["401", "ERR_FAILED"]]);
}
SESSION_TESTS.push(["session: a request in flight ends with the sign-out", "#/policies", lateAnswerShowsNothing, []]);
