// The browser tests of the administration pages. test.mjs runs them.

import assert from "node:assert/strict";
import { READER } from "./admin-api.mjs";
import { CONNECTION_STRING } from "./server.mjs";

/** @type {[string, string, (page: any, server: any) => Promise<void>, string[]?][]} The name, the page to open, the steps, and the expected error statuses of each test. */
export const ADMIN_TESTS = [];

/**
 * @param {string} name
 * @param {string} hash
 * @param {(page: any, server: any) => Promise<void>} steps
 */
const test = (name, hash, steps) => ADMIN_TESTS.push([name, hash, steps]);

export const press = (scope, name) => scope.getByRole("button", { name, exact: true }).click();
export const field = (scope, name) => scope.getByLabel(name, { exact: true });
export const row = (page, text) => page.locator("tbody tr", { hasText: text });
export const dialog = (page) => page.locator("dialog.dialog").last();
export const fact = (scope, name, value) => scope.locator(".facts > div", { hasText: name }).locator("dd", { hasText: value }).waitFor();
export const go = (page, hash) => page.evaluate((to) => { location.hash = to; }, hash);

export async function signOut(page) {
  await go(page, "#/about");
  await press(page, "Sign out");
  await page.getByText("You are signed out.").waitFor();
}

/** Presses a button of the open dialog, and waits until that dialog has closed. */
export async function finish(page, name) {
  const open = page.getByRole("dialog", { name: await dialog(page).getAttribute("aria-label"), exact: true });
  await press(open, name);
  await open.waitFor({ state: "detached" });
}

test("records: the newest of all partitions, older pages, filters", "#/records", async (page) => {
  const rows = page.locator(".record-row");
  await page.getByText("100 records so far").waitFor();
  assert.match(await rows.first().textContent(), /meter-0.*<b>text<\/b>/);
  await press(page, "Load older records");
  await page.getByText("150 records", { exact: true }).waitFor();
  await field(page, "Text").fill("meter-14");
  await field(page, "Partition").selectOption("Partition 2");
  await press(page, "Search");
  await page.getByText("5 records", { exact: true }).waitFor();
  assert.deepEqual(await rows.locator("summary b").allTextContents(), ["meter-14", "meter-140", "meter-143", "meter-146", "meter-149"]);
  assert.equal(await field(page, "Partition").inputValue(), "2");
  await rows.first().locator("summary").click();
  await rows.first().getByText('"north"').waitFor();
});

test("consumer groups: lag, and a reset only without members", "#/groups", async (page, server) => {
  await row(page, "archive").getByText("1,840").waitFor();
  await row(page, "billing").getByText("4,000").waitFor();
  await page.getByRole("link", { name: "alarms", exact: true }).click();
  assert.equal(await page.getByRole("button", { name: "Reset offsets" }).isDisabled(), true);
  await go(page, "#/groups/archive");
  await page.getByText("no members").waitFor();
  await press(page, "Delete");
  await page.keyboard.press("Enter");
  await dialog(page).waitFor({ state: "detached" });
  await press(page, "Reset offsets");
  await field(page, "Move to").selectOption("offset");
  await field(page, "Offset").fill("42");
  await field(page, "Partitions").selectOption("Partition 0");
  await finish(page, "Reset offsets");
  assert.deepEqual(server.admin.changes, [["PATCH", "/console/api/groups/archive/offsets", { to: { offset: 42 }, partition: 0 }]]);
});

test("MQTT clients: permissions, last refusal, changes", "#/mqtt-clients", async (page, server) => {
  await press(page, "Add client");
  await field(page, "User name").fill("pumps");
  await press(dialog(page), "Add");
  await dialog(page).getByText("already exists").waitFor();
  await finish(page, "Cancel");
  await page.getByRole("link", { name: "pumps" }).click();
  await fact(page, "May publish to", "site/%{site}/%u/#");
  await page.getByText("The password is wrong").waitFor();
  await row(page, "pump-7").waitFor();
  await press(page, "Edit");
  await field(page, "subscribe").fill(" a/# \n\nb/+");
  await field(page, "denySubscribe").fill("");
  await finish(page, "Save");
  const [[method, , sent], ...more] = server.admin.changes;
  assert.deepEqual([method, sent.subscribe, sent.denySubscribe, sent.attributes, more], ["PATCH", ["a/#", "b/+"], [], { site: "17" }, []]);
});

test("MQTT sessions: subscriptions, slow clients, disconnect and delete", "#/mqtt-sessions", async (page, server) => {
  await row(page, "van-3").getByText("left 2 h ago").waitFor();
  await row(page, "dashboard").getByText("duplicate ID").waitFor();
  const slow = page.getByRole("region", { name: "Slow clients" });
  await slow.getByText("1,450").waitFor();
  server.world.slow.pop();
  await press(page, "Refresh");
  await slow.getByText("All connected clients keep up").waitFor();
  await field(page, "Filter sessions").fill("van/3");
  await page.getByText("1 of 3 sessions").waitFor();
  assert.equal(await page.getByRole("button", { name: "Disconnect" }).count(), 0);
  await press(page, "Delete session");
  await finish(page, "Delete session");
  await go(page, "#/mqtt-sessions/dashboard");
  await page.getByText("from 192.0.2.7:50112 and 192.0.2.9:41733").waitFor();
  await row(page, "$SYS/#").waitFor();
  await press(page, "Disconnect");
  // Escape closes the dialog, and doesn't leave the page.
  await page.keyboard.press("Escape");
  await dialog(page).waitFor({ state: "detached" });
  await press(page, "Disconnect");
  await finish(page, "Disconnect");
  assert.deepEqual(server.admin.changes, [["DELETE", "/hub/mqtt/sessions/van-3", null], ["POST", "/hub/mqtt/sessions/dashboard/disconnect", null]]);
});

test("lists say that a node didn't answer", "#/mqtt-sessions", async (page, server) => {
  await page.getByText("1,450").waitFor();
  server.world.nodeDown = true;
  server.world.slow.pop();
  await press(page, "Refresh");
  await page.getByText("The list is incomplete: node 3 didn't answer.").waitFor();
  assert.equal(await page.getByText("All connected clients keep up").count(), 0);
  await go(page, "#/signalr");
  await page.getByText("The hubs and the traffic of node 3 are missing").waitFor();
});

test("nodes: CPU, memory, uptime and listeners", "#/nodes", async (page) => {
  const node = page.getByRole("region", { name: "Node 2" });
  await fact(node, "CPU", "25 % of 4 CPUs");
  await fact(node, "Memory", "412 MB");
  await fact(node, "Uptime", "1 d 1 h");
  await node.locator("tr", { hasText: "port 1883" }).getByText("none").waitFor();
});

test("nodes: a node without a report is listed, with a note", "#/nodes", async (page, server) => {
  server.world.nodeDown = true;
  await page.locator('.node-card[aria-label="Node 3"]').getByText("Details are unavailable").waitFor();
  assert.equal(await page.getByText("Details are unavailable").count(), 1);
});

test("health: the issues of all nodes, each once, the worst first", "#/health", async (page, server) => {
  await page.getByText("3 nodes report no problem.").waitFor();
  server.world.nodeDown = true;
  await page.locator(".finding code", { hasText: "fleetline cluster replace 3 NEW" }).waitFor();
  assert.deepEqual(await page.locator(".finding b").allTextContents(), ["The disk is full", "Node 3 is away", "The memory is tight"]);
  await page.getByText("No report from node 3.").waitFor();
});

test("backups: up to date, overdue, none", "#/backups", async (page, server) => {
  await fact(page, "State", "up to date");
  await fact(page, "Age", "2 h");
  server.admin.backup.limitMs = 3_600_000;
  await fact(page, "State", "overdue");
  server.admin.backup = null;
  await fact(page, "State", "no backup");
});

test("SignalR: hubs of all nodes, bridges, upstreams without their keys", "#/signalr", async (page) => {
  await page.getByRole("table", { name: "Hubs" }).locator("tr", { hasText: "fleet" }).getByText("22").waitFor();
  await fact(page, "Messages to clients", "3,000");
  await row(page, "twinChanged").waitFor();
  assert.doesNotMatch(await row(page, "app.example").textContent(), /function-key/);
});

test("polling pauses during a confirmed action, and continues afterwards", "#/policies", async (page) => {
  await row(page, "service").first().waitFor();
  const pollsDuringAction = page.evaluate(`(async () => {
    const { poll } = await import(new URL("js/api.js", document.baseURI).href);
    const { confirmDialog } = await import(new URL("js/dialog.js", document.baseURI).href);
    const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
    let polls = 0;
    const stop = poll(20, () => pause(20).then(() => { polls += 1; }));
    const [before, after] = await new Promise((resolve) => confirmDialog("Test", "", "Proceed", async () => {
      const before = polls;
      await pause(200);
      resolve([before, polls]);
    }));
    while (polls === after) await pause(20);
    stop();
    return after - before;
  })()`);
  await finish(page, "Proceed");
  assert.equal(await pollsDuringAction, 0);
});

test("policies: add, rotate, delete", "#/policies", async (page, server) => {
  await press(page, "Add policy");
  await field(page, "Name").fill("billing");
  await field(page, "registryRead").check();
  await field(page, "devices").fill("plant-*");
  await finish(page, "Add");
  const added = server.admin.settings.policies.billing;
  assert.deepEqual([added.rights, added.devices, Buffer.from(added.primaryKey, "base64").length], [["registryRead"], ["plant-*"], 32]);
  assert.equal(await page.locator(".secret").first().textContent(), `HostName=hub.example;SharedAccessKeyName=billing;SharedAccessKey=${added.primaryKey}`);
  await finish(page, "Done");
  await press(row(page, "billing"), "Rotate key");
  await finish(page, "Rotate key");
  await finish(page, "Done");
  const rotated = server.admin.settings.policies.billing;
  assert.deepEqual([rotated.secondaryKey, rotated.primaryKey === added.primaryKey], [added.primaryKey, false]);
  await press(row(page, "billing"), "Delete");
  await finish(page, "Delete");
  assert.deepEqual(Object.keys(server.admin.settings.policies), ["service"]);
});

test("settings: a generated form changes only what was edited", "#/settings", async (page, server) => {
  const before = structuredClone(server.admin.settings.signalr);
  await page.getByRole("link", { name: "signalr", exact: true }).click();
  assert.equal(await field(page, "primary").getAttribute("type"), "password");
  assert.deepEqual((await page.locator("legend").allTextContents()), ["accessKeys", "hubs", "upstreams", "bridges"]);
  await press(page, "Save");
  await page.getByText("Nothing has changed.").waitFor();
  await field(page, "maxMessageBytes").fill("a lot");
  await press(page, "Save");
  await page.getByText('maxMessageBytes: "a lot" is not a whole number.').waitFor();
  await field(page, "maxMessageBytes").fill("2048");
  await field(page, "internalUpstreams").selectOption("false");
  await field(page, "UrlTemplate").fill("https://other.example/");
  await press(page.getByRole("group", { name: "hubs" }), "Remove");
  await press(page, "Add to bridges");
  await field(page, "source").last().selectOption("records");
  // The edits survive a change of the editor.
  await press(page, "JSON");
  await press(page, "Form");
  await press(page, "Save");
  await dialog(page).locator("li", { hasText: "remove hubs.chat" }).waitFor();
  await finish(page, "Apply");
  assert.deepEqual(server.admin.settings.signalr, {
    ...before, maxMessageBytes: 2048, internalUpstreams: false, hubs: {},
    upstreams: [{ urlTemplate: "https://other.example/" }], bridges: [...before.bridges, { source: "records" }],
  });
  // A change of another administrator isn't overwritten.
  server.admin.settingsVersion += 1;
  await field(page, "maxMessageBytes").fill("4096");
  await press(page, "Save");
  await press(dialog(page), "Apply");
  await dialog(page).getByText("has changed since you opened it").waitFor();
  assert.equal(server.admin.settings.signalr.maxMessageBytes, 2048);
});

ADMIN_TESTS.push(["settings: a change that discards data needs a confirmation", "#/settings/signalr", async (page, server) => {
  server.admin.effects = { discards: "2 dead letters of the endpoint <b>" };
  const question = page.getByRole("dialog", { name: "Discard data?" });
  await field(page, "maxMessageBytes").fill("2048");
  await press(page, "Save");
  await press(dialog(page), "Apply");
  await question.getByText("This change would discard 2 dead letters of the endpoint <b>.", { exact: true }).waitFor();
  await finish(page, "Cancel");
  await dialog(page).getByText("Nothing was changed.").waitFor();
  assert.equal(server.admin.settings.signalr.maxMessageBytes, undefined);
  await press(dialog(page), "Apply");
  await press(question, "Discard");
  await page.getByRole("status").getByText("saved").waitFor();
  assert.equal(server.admin.settings.signalr.maxMessageBytes, 2048);
}, ["409"]]);

test("jobs: progress, failed devices, and cancelling", "#/jobs", async (page, server) => {
  await row(page, "Method reboot").getByRole("link", { name: "it's late" }).click();
  await fact(page, "Devices", "tags.site = '<b>'");
  await fact(page, "Waiting", "4");
  await row(page, "pump-3").getByText("did not answer in time").waitFor();
  assert.deepEqual([...new Set(server.state.jobs.queries)], ["SELECT TOP 100 * FROM devices.jobs WHERE jobId = 'it\\'s late' AND status = 'failed'"]);
  await press(page, "Cancel job");
  await finish(page, "Cancel job");
  await fact(page, "Status", "cancelled");
  assert.equal(await page.getByRole("button", { name: "Cancel job" }).count(), 0);
});

test("routes: live counts, and a route that is tested before it is saved", "#/routes", async (page, server) => {
  await row(page, "hot").getByText("41", { exact: true }).waitFor();
  server.state.routing.matched = 57;
  await row(page, "hot").getByText("57", { exact: true }).waitFor();
  const before = structuredClone(server.admin.settings.routing);
  await press(page, "Add route");
  await field(dialog(page), "Name").fill("meters");
  await field(dialog(page), "Source").selectOption("Stream");
  await field(dialog(page), "Stream").fill("of another source");
  await field(dialog(page), "Source").selectOption("Topics");
  await field(dialog(page), "Topic filter").fill("site/#");
  await field(dialog(page), "Endpoints").fill("pager, ");
  await press(page, "Test on the last hour");
  await dialog(page).getByText("2 of 20 records matched, with 1 error.").waitFor();
  await dialog(page).getByText('{"body":{"kw":7}}').waitFor();
  assert.deepEqual(server.admin.settings.routing, before);
  await finish(page, "Save");
  const added = { name: "meters", source: "Topics", filter: "site/#", endpointNames: ["pager"] };
  assert.deepEqual(server.admin.settings.routing, { ...before, routes: [...before.routes, added] });
  await page.getByRole("link", { name: "hot", exact: true }).click();
  await fact(page, "Condition", "$body.temp > 80");
  await press(page, "Disable");
  await finish(page, "Disable");
  await fact(page, "State", "disabled");
  await press(page, "Delete");
  await finish(page, "Delete");
  await row(page, "meters").waitFor();
  assert.deepEqual(server.admin.settings.routing, { ...before, routes: [added] });
});

test("endpoints: errors, replay, and dead letters", "#/endpoints/pager", async (page, server) => {
  await fact(page, "Backlog", "12, the oldest from 30 s ago");
  await row(page, "connection refused").waitFor();
  await press(page, "Replay");
  await field(page, "Hours ago").fill("0.5");
  await finish(page, "Replay");
  await press(page, "Skip");
  await press(dialog(page), "Skip");
  await dialog(page).getByText("nothing was skipped").waitFor();
  await finish(page, "Cancel");
  await go(page, "#/dead-letters");
  await page.getByRole("table", { name: "Endpoints with dead letters" }).getByRole("link", { name: "pager" }).click();
  await row(page, "0-7-0").getByText("400 <b>no</b>").waitFor();
  await press(page, "0-7-0");
  await dialog(page).getByText('{"body":{"temp":99}}').waitFor();
  await finish(page, "Done");
  await press(row(page, "0-7-0"), "Resend");
  await finish(page, "Resend");
  await page.getByText("Resending, 2 to go: 1 of 3 delivered, 0 refused again.").waitFor();
  await press(page, "Delete all");
  await page.getByText("No dead letters").waitFor();
  const expected = [["replay", { sinceMs: 1_800_000 }], ["skip", null], ["dead-letters/resend", { ids: ["0-7-0"] }], ["dead-letters/delete", { all: true }]];
  assert.deepEqual(server.admin.changes, expected.map(([action, body]) => ["POST", `/routing/endpoints/pager/${action}`, body]));
});

test("named streams: create, change the retention, delete", "#/streams", async (page, server) => {
  await press(page, "Add stream");
  await field(dialog(page), "Name").fill("alarms");
  await field(dialog(page), "Retention in hours").fill("48");
  await finish(page, "Add");
  await fact(page, "Retention", "48 h or 1,024 MiB per partition");
  await row(page, "node 2").getByText("812 B").waitFor();
  await press(page, "Change retention");
  await field(dialog(page), "MiB per partition").fill("2");
  await finish(page, "Save");
  await press(page, "Delete");
  await finish(page, "Delete");
  await page.getByText("No named streams").waitFor();
  assert.deepEqual(server.admin.changes, [
    ["PUT", "/hub/streams/alarms", { partitions: 4, retentionMs: 172_800_000, retentionBytes: null }],
    ["PATCH", "/hub/streams/alarms", { retentionMs: 172_800_000, retentionBytes: 2_097_152 }],
    ["DELETE", "/hub/streams/alarms", null],
  ]);
});

test("overview: MQTT totals, and rates that a short tick can't distort", "#/overview", async (page) => {
  await page.locator(".tile", { hasText: "MQTT connections" }).getByText("21 subscriptions").waitFor();
  const rates = await page.evaluate(`import(new URL("js/rates.js", document.baseURI).href).then(({ average }) =>
    [[2, 100], [2, 0], [0.01, 20100], [5, 7]].map(([seconds, rate]) => Math.round(average("test", { seconds, in: rate }).in)))`);
  assert.deepEqual(rates, [100, 50, 100, 7]);
});

test("the next user of a tab doesn't inherit the token for the REST API", "#/policies", async (page) => {
  await row(page, "service").waitFor();
  await signOut(page);
  const requested = [];
  page.on("request", (request) => requested.push(new URL(request.url()).pathname));
  await page.locator("#connection-string").fill(CONNECTION_STRING);
  await press(page, "Sign in");
  await page.locator(".pill.live").waitFor();
  await go(page, "#/policies");
  await row(page, "service").waitFor();
  assert.ok(requested.includes("/console/api/hub-token"));
});

test("a reader gets no administration", "#/groups/archive", async (page, server) => {
  await page.getByRole("button", { name: "Reset offsets" }).waitFor();
  server.admin.may = READER;
  await page.reload();
  await page.getByText("no members").waitFor();
  assert.equal(await page.locator("#main button").count(), 0);
  const menu = ["Overview", "Devices", "Compare", "Alarms", "Alarm rules", "Functions", "SignalR", "Routes", "Endpoints", "Dead letters", "Records", "Consumer groups", "Partitions", "Named streams", "Nodes", "Health", "Backups", "About"];
  assert.deepEqual(await page.locator(".nav-item .name").allTextContents(), menu);
  await go(page, "#/settings/signalr");
  await page.getByText("No permission", { exact: true }).waitFor();
});
