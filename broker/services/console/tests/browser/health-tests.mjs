// The browser tests of the devices in trouble, alarms, their rules, and histories. test.mjs runs them.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { READER } from "./admin-api.mjs";

/** @type {[string, string, (page: any, server: any) => Promise<void>][]} The name, the page to open, and the steps of each test. */
export const HEALTH_TESTS = [];

/**
 * @param {string} name
 * @param {string} hash
 * @param {(page: any, server: any) => Promise<void>} steps
 */
const test = (name, hash, steps) => HEALTH_TESTS.push([`device health: ${name}`, hash, steps]);

const BOILER = "sensor-001";
const DAY_MS = 86_400_000;

const press = (scope, name) => scope.getByRole("button", { name, exact: true }).click();
const field = (scope, name) => scope.getByLabel(name, { exact: true });
const go = (page, hash) => page.evaluate((to) => { location.hash = to; }, hash);
const region = (page, name) => page.getByRole("region", { name, exact: true });

/** One message a second, up to a time. */
const readings = (length, end) => Array.from({ length }, (_, offset) => ({ offset, at: end - (length - offset) * 1000, body: `{"temp":${offset}}`, properties: {} }));

test("the overview lists stored trouble, and says when answers are missing", "#/about", async (page, server) => {
  server.health.missing = { missingPartitions: [4], missingNodes: [3] };
  await go(page, "#/overview");
  await page.getByText(/no answer from partition 4.*no answer from node 3/s).waitFor();
  assert.equal(await page.getByText("No device is in trouble").count(), 0);
  server.health.addTrouble(BOILER);
  await page.reload();
  await page.locator(".alarm").first().waitFor();
  const [hot, silent, ...others] = await page.locator(".alarm p").allTextContents();
  assert.equal(hot, "hot · critical · <b>Too hot</b> · temp = 95");
  assert.match(silent, /^silent · warning · silent since /);
  assert.deepEqual(others, ["the token has expired · 3 times · 10.2.0.17", "The keep-alive timed out · 3 times · 10.2.0.17"]);
  await page.locator("#nav .count", { hasText: "2" }).waitFor();
  await page.locator(".alarm").first().click();
  await region(page, "Health").getByText("the token has expired").waitFor();
  await region(page, "Connections").getByText("The keep-alive timed out").waitFor();
  await region(page, "Commands").getByRole("row", { name: /expired.*<i>open-valve<\/i>/ }).waitFor();
  await region(page, "Alarms").getByText("2 alarms").waitFor();
});

test("operators acknowledge and clear alarms, and readers only see them", "#/about", async (page, server) => {
  server.health.addTrouble(BOILER);
  await go(page, "#/alarms");
  await field(page, "Severity").selectOption("critical");
  await page.getByText("1 alarm", { exact: true }).waitFor();
  await press(page, "Acknowledge");
  await field(page, "Note").fill("Technician called");
  await press(page.getByRole("dialog"), "Acknowledge");
  await page.getByText(/Acknowledged .* by anna: Technician called/).waitFor();
  await press(page, "Clear");
  await press(page.getByRole("dialog"), "Clear");
  await page.getByText("No matching alarms").waitFor();
  assert.deepEqual(server.health.alarms.map((alarm) => alarm.state), ["cleared", "active"]);
  server.admin.may = READER;
  await page.reload();
  await page.locator(".alarm-card").waitFor();
  assert.equal(await page.locator("#main button").count(), 0);
  await go(page, "#/alarm-rules");
  await page.getByRole("button", { name: "Try on stored messages" }).waitFor();
  assert.equal(await page.locator("#main button").count(), 1);
});

test("a rule is tried before it is saved, and overwrites no concurrent edit", "#/alarm-rules", async (page, server) => {
  const rules = () => server.admin.settings["alarm-rules"];
  const changeElsewhere = (name, severity) => {
    rules()[name].severity = severity;
    server.admin.settingsVersion += 1;
  };
  await press(page, "Add rule");
  await field(page, "Name").fill("hot");
  await field(page, "Raise when").fill("dropped with its kind");
  await field(page, "Kind").selectOption("silence");
  await field(page, "Silent for").fill("10m");
  await press(page, "Try on stored messages");
  await page.getByText("0 alarms in 1,200 messages.").waitFor();
  await page.getByText("The trial reached its limit").waitFor();
  const rule = { severity: "warning", silentFor: "10m" };
  assert.deepEqual(server.health.trials, [{ rule, since: "1h" }]);
  await press(page, "Save");
  await page.getByText("A rule named hot exists already.").waitFor();
  await field(page, "Name").fill("quiet");
  changeElsewhere("silent", "info");
  await press(page, "Save");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.deepEqual([rules().quiet, rules().silent.severity], [rule, "info"]);
  await press(page.locator("tbody tr", { hasText: "$body.temp" }), "Edit");
  assert.equal(await field(page, "Raise after").inputValue(), "5m");
  changeElsewhere("hot", "info");
  await press(page, "Save");
  await page.getByText("The rule has changed since you opened it").waitFor();
  assert.equal(rules().hot.severity, "info");
});

test("a quiet device has its last messages, a downsampled chart and a whole download", "#/about", async (page, server) => {
  server.world.stored.set(BOILER, readings(2500, Date.now() - 2 * DAY_MS));
  server.health.partlyExpired = true;
  await go(page, `#/devices/${BOILER}`);
  await region(page, "Health").getByText("Never connected").waitFor();
  await page.locator(".record-row summary", { hasText: '{"temp":2499}' }).waitFor();
  await page.getByText("Each point is the average of 10s").waitFor();
  await page.getByText(/Messages before .* have expired/).waitFor();
  const [download] = await Promise.all([page.waitForEvent("download"), press(page, "Download CSV")]);
  assert.deepEqual(readFileSync(await download.path(), "utf8").trim().split("\r\n"), ["offset,temp", ...Array.from({ length: 2500 }, (_, offset) => `${offset},${offset}`)]);
  // Dragging over a chart selects a range that is short enough to show each message.
  await page.locator(".multiple .u-over").hover({ position: { x: 100, y: 30 } });
  await page.mouse.down();
  await page.locator(".multiple .u-over").hover({ position: { x: 160, y: 30 } });
  await page.mouse.up();
  await page.locator(".history p.note", { hasText: / to .*\d\.$/ }).waitFor();
  assert.equal(await field(page, "Time range").inputValue(), "custom");
  await field(page, "Time range").selectOption("24h");
  await page.getByText("No stored message lies in this range.").waitFor();
  assert.equal(await page.locator(".multiple").count(), 0);
});

test("a topic links to its history, whose chart says when it is incomplete", "#/topics", async (page, server) => {
  server.world.stored.set("site/17/state", readings(5, Date.now()));
  await page.route(/history\?.*field=/, async (route) => route.fulfill({ json: { ...(await (await route.fetch()).json()), continuation: "0-1" } }));
  await page.getByRole("link", { name: "History of site/17/state" }).click();
  await page.getByText("5 messages", { exact: true }).waitFor();
  await page.getByText("The range has too many messages for one query").waitFor();
  assert.deepEqual(await page.locator(".multiple header").allTextContents(), ["temp4"]);
});
