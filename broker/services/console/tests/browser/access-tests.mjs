// The browser tests of the audit log, effective permissions and changes of access. test.mjs runs them.

import assert from "node:assert/strict";
import { MEMBER, PARTNER, SUPPORT } from "./access-api.mjs";
import { dialog, fact, field, finish, go, press, row } from "./admin-tests.mjs";

/** @type {[string, string, (page: any, server: any) => Promise<void>, string[]][]} Like `ADMIN_TESTS`, with the expected error statuses. */
export const ACCESS_TESTS = [];

/** @type {(name: string, hash: string, steps: (page: any, server: any) => Promise<void>, statuses?: string[]) => unknown} */
const test = (name, hash, steps, statuses = []) => ACCESS_TESTS.push([name, hash, steps, statuses]);

const REFUSAL = "service.devices: the list must not be empty";
const WARNING = "policy service can't use its action devices/read";
const GAIN = "policy service gains on the whole hub: twins/read";

const total = (page, text) => page.locator(".list-foot").getByText(text, { exact: true }).waitFor();
const menu = (page) => page.locator(".nav-item .name").allTextContents();
const reported = (page, heading) => dialog(page).getByRole("region", { name: heading }).locator("li").allTextContents();

/** Opens the overview, as a sign-in does, with another session. */
async function signInAs(page, server, features, session = {}) {
  await go(page, "#/overview");
  server.admin.may = Object.fromEntries(features.map((name) => [name, true]));
  Object.assign(server.admin.session, session);
  await page.reload();
}

test("access: the audit log has details, older pages and missing nodes", "#/audit", async (page, server) => {
  const { searches } = server.state.access;
  await total(page, "200 entries so far");
  assert.match(await page.locator("tbody tr").first().textContent(), /person anna.*refused/);
  await row(page, "version 2").getByText("policy contractor gains on the devices <b>plant-*</b>: twins/read").waitFor();
  server.world.nodeDown = true;
  await press(page, "Load older entries");
  await total(page, "253 entries");
  assert.deepEqual([searches.length, searches[1].since], [2, searches[0].since]);
  assert.equal(await page.getByRole("button", { name: "Load older entries" }).count(), 0);
  await page.getByText("The entries of node 3 are missing").waitFor();
  const oldest = page.locator("tbody tr").last();
  await oldest.getByText("12 details").click();
  await oldest.getByText("policies.p11 is created").waitFor();
  server.world.nodeDown = false;
  await press(page, "Refresh");
  await total(page, "200 entries so far");
  assert.equal(await page.getByRole("alert").count(), 0);
});

test("access: the hub filters the audit log", "#/audit", async (page, server) => {
  const { searches } = server.state.access;
  await field(page, "Caller").fill(" policy iothubowner ");
  await field(page, "Outcome").selectOption("done");
  await total(page, "2 entries");
  await field(page, "Period").selectOption("Whole log");
  await total(page, "3 entries");
  await field(page, "Action").fill("change setting");
  await field(page, "Object").fill("contractor");
  await field(page, "Object").press("Enter");
  await total(page, "1 entry");
  const filters = { caller: "policy iothubowner", action: "change setting", object: "contractor", outcome: "done", limit: "200", "api-version": "2021-04-12" };
  assert.deepEqual(searches.at(-1), filters);
  assert.equal(await field(page, "From").isVisible(), false);
  await field(page, "Period").selectOption("From and until");
  await field(page, "From").fill("2020-03-02T10:00");
  await field(page, "Until").fill("2020-03-01T10:00");
  await press(page, "Search");
  await total(page, "The range ends before it starts.");
  await field(page, "Until").fill("2020-03-02T10:00");
  await press(page, "Search");
  await page.getByText("No entries").waitFor();
  const since = await page.evaluate(() => new Date(2020, 2, 2, 10).getTime());
  assert.deepEqual(searches.at(-1), { ...filters, since: String(since), until: String(since + 999) });
});

test("access: a refused list keeps its form, and the gain of a star is shown", "#/about", async (page, server) => {
  const { admin } = server;
  admin.settings.policies.service.devices = ["plant-*"];
  admin.effects = { refusal: REFUSAL };
  await go(page, "#/policies");
  await row(page, "only the devices plant-*").waitFor();
  await press(page, "Edit");
  await field(page, "devices").fill("");
  await press(dialog(page), "Save");
  await dialog(page).getByRole("alert").getByText(REFUSAL).waitFor();
  admin.effects = { access: [GAIN], warnings: [WARNING] };
  await field(page, "devices").fill("*");
  await press(dialog(page), "Save");
  await dialog(page).getByText(GAIN).waitFor();
  assert.deepEqual([await reported(page, "Warnings"), await reported(page, "Changes of access")], [[WARNING], [GAIN]]);
  await finish(page, "Done");
  await row(page, "the whole hub").waitFor();
}, ["400"]);

test("access: a new policy's keys and gains are in one dialog", "#/policies", async (page, server) => {
  server.admin.effects = { access: [GAIN] };
  await press(page, "Add policy");
  await field(page, "Name").fill("billing");
  await finish(page, "Add");
  assert.deepEqual([await dialog(page).locator(".secret").count(), await reported(page, "Changes of access")], [2, [GAIN]]);
  await finish(page, "Done");
  // A closed dialog leaves the page a moment later. No other dialog may follow it.
  await page.locator("dialog.dialog").waitFor({ state: "detached" });
});

test("access: a stream policy shows its streams, and leads to its effective permissions", "#/about", async (page, server) => {
  server.admin.settings.policies.partner = { rights: ["serviceConnect"], primaryKey: "MQ==", secondaryKey: "Mg==", streams: ["orders"] };
  await go(page, "#/policies");
  await row(page, "only the streams orders").getByRole("link", { name: "partner" }).click();
  await fact(page, "Covers", "only the streams orders");
  await fact(page, "Operations", "Read telemetry");
  await go(page, "#/permissions/policy%20gone");
  await page.getByText("Policy or role not found").waitFor();
});

test("access: an auditor lands on the audit log, and sees everyone's permissions", "#/about", async (page, server) => {
  await signInAs(page, server, ["audit"]);
  await total(page, "200 entries so far");
  assert.deepEqual(await menu(page), ["Audit log", "Permissions", "About"]);
  assert.equal(await page.locator("#search, .pill").count(), 0);
  await page.getByRole("link", { name: "Permissions", exact: true }).click();
  await row(page, "people.helpdesk").getByRole("link", { name: "policy support" }).click();
  await fact(page, "Covers", "only the devices plant-*");
  await fact(page, "OIDC claims", "people.helpdesk");
  await page.locator(".brand").click();
  await total(page, "200 entries so far");
});

test("access: a member whose policies have no page lands on About, which keeps their limits apart", "#/about", async (page, server) => {
  await signInAs(page, server, [], { policy: "anna", role: "member", permissions: [MEMBER, SUPPORT, PARTNER] });
  const from = (source) => page.getByRole("region", { name: `Your permissions from the ${source}` });
  await fact(from("policy support"), "Covers", /^only the devices plant-\*$/);
  await fact(from("policy support"), "Actions", /^twins\/read$/);
  await fact(from("policy partner"), "Covers", /^only the streams orders$/);
  assert.deepEqual([await menu(page), await from("role member").count()], [["About"], 0]);
});

test("access: functions/read alone shows the functions", "#/about", async (page, server) => {
  await signInAs(page, server, ["functions"]);
  const [invoice, remind] = ["invoice", "remind"].map((name) => page.getByRole("region", { name, exact: true }));
  await invoice.getByText("no such customer").waitFor();
  assert.match(await invoice.textContent(), /billing · python · http.*not on all nodes.*Calls12.*Failures1.*sent.*the worker has started/);
  await remind.getByText("stopped").waitFor();
  assert.deepEqual(await remind.locator(".logs span").allTextContents(), ["the worker has started"]);
  assert.deepEqual(await menu(page), ["Functions", "About"]);
}, ["404"]);

test("access: a user with some devices gets no figures of the hub", "#/about", async (page, server) => {
  await signInAs(page, server, ["devices", "twins", "telemetry"], { permissions: [SUPPORT] });
  await page.getByRole("region", { name: "Devices in trouble" }).waitFor();
  assert.equal(await page.locator("#main .tile, #main .chart-panel, #main .records-panel").count(), 0);
  await page.route("**/console/api/**", (route) => route.abort());
  await page.locator("#banner", { hasText: "Connection lost" }).waitFor();
  await page.unroute("**/console/api/**");
  await page.locator("#banner").waitFor({ state: "hidden" });
}, ["ERR_FAILED"]);

test("access: no change of an MQTT client undoes that of another administrator", "#/mqtt-clients/pumps", async (page, server) => {
  const { admin, world } = server;
  const actions = [["Edit", "Save"], ["New password", "Replace password"], ["Disable", "Disable"], ["Enable", "Enable"], ["Delete", "Delete"]];
  for (const [action, confirmation] of actions) {
    await press(page, action);
    Object.assign(world.clients.pumps, { denyPublish: [`lock/${admin.clientVersion}`], disabled: action === "Disable" });
    admin.clientVersion += 1;
    const answer = page.waitForResponse((response) => response.request().method() !== "GET" && response.url().includes("/clients/pumps"));
    await press(dialog(page), confirmation);
    assert.equal((await answer).status(), 412, action);
    await dialog(page).getByText("has changed since you opened it").waitFor();
    await finish(page, "Cancel");
    await fact(page, "Never publishes to", world.clients.pumps.denyPublish[0]);
  }
  assert.deepEqual(admin.changes, []);
  await press(page, "Edit");
  await finish(page, "Save");
  assert.deepEqual(admin.changes[0][2].denyPublish, world.clients.pumps.denyPublish);
}, ["412"]);

test("access: adding an MQTT client doesn't replace one that was created at the same time", "#/mqtt-clients", async (page, server) => {
  await page.route("**/clients/pumps?*", (route) => (route.request().method() === "GET" ? route.fulfill({ status: 404 }) : route.continue()));
  await press(page, "Add client");
  await field(page, "User name").fill("pumps");
  const answer = page.waitForResponse((response) => response.request().method() === "PUT");
  await press(dialog(page), "Add");
  assert.equal((await answer).status(), 412);
  await dialog(page).getByText("already exists").waitFor();
  assert.deepEqual(server.admin.changes, []);
}, ["404", "412"]);

test("access: no change of a policy undoes that of another administrator", "#/policies", async (page, server) => {
  await row(page, "service").waitFor();
  const before = structuredClone(server.admin.settings.policies);
  server.admin.settingsVersion += 1;
  for (const [action, confirmation] of [["Edit", "Save"], ["Rotate key", "Rotate key"], ["Delete", "Delete"]]) {
    await press(page, action);
    await press(dialog(page), confirmation);
    await dialog(page).getByText("has changed since you opened it").waitFor();
    await finish(page, "Cancel");
  }
  assert.deepEqual(server.admin.settings.policies, before);
}, ["412"]);
