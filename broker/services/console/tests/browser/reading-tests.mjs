// The browser tests of fields, series and comparisons, of muting, and of the bar with a long health issue. test.mjs runs each of them
// at desktop and phone width.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { READER } from "./admin-api.mjs";

/** @typedef {(page: any, server: any, look: (name: string) => Promise<void>) => Promise<void>} Steps `look` checks the page's layout. */

/** @type {[string, Steps][]} */
export const READING_TESTS = [];

/** @type {(name: string, steps: Steps) => void} */
const test = (name, steps) => { READING_TESTS.push([`readings: ${name}`, steps]); };

const METER = "sensor-001";
const HOUR_MS = 3_600_000;

const press = (scope, name) => scope.getByRole("button", { name, exact: true }).click();
const field = (scope, name) => scope.getByLabel(name, { exact: true });
const go = (page, hash) => page.evaluate((to) => { location.hash = to; }, hash);
const region = (page, name) => page.getByRole("region", { name, exact: true });
const openChooser = (page) => page.locator(".field-chooser summary").click();
const parameters = (page) => page.evaluate(() => Object.fromEntries(new URLSearchParams(location.hash.split("?")[1])));

/** Waits until the elements of a selector have exactly these texts. */
async function shows(page, selector, texts) {
  // A chart under the pointer would show the values there.
  await page.mouse.move(0, 0);
  await page.waitForFunction(([all, wanted]) => JSON.stringify([...document.querySelectorAll(all)].map((one) => one.textContent)) === wanted, [selector, JSON.stringify(texts)]);
}

async function enter(page, name, text) {
  await field(page, name).fill(text);
  await field(page, name).blur();
}

/** Submits the dialog, and waits until it has closed. */
async function submit(page, action) {
  await press(page.getByRole("dialog"), action);
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

/** The lines of the downloaded file. */
async function download(page) {
  const [file] = await Promise.all([page.waitForEvent("download"), press(page, "Download CSV")]);
  return readFileSync(await file.path(), "utf8").split("\r\n").slice(0, -1);
}

/** Drags over the first chart between two shares of its width, and returns the range that this selects. */
async function drag(page, from, to) {
  const plot = page.locator(".multiple .u-over").first();
  await plot.hover();
  const { width } = await plot.boundingBox();
  await plot.hover({ position: { x: width * from, y: 30 } });
  await page.mouse.down();
  await plot.hover({ position: { x: width * to, y: 30 } });
  await page.mouse.up();
  await page.waitForFunction(() => location.hash.includes("range=custom"));
  const { since, until } = await parameters(page);
  return [Number(since), Number(until)];
}

/** Stores one message a second, up to a time. `more` adds to each message. */
function store(server, id, bodies, end = Date.now(), more = /** @type {(index: number) => object} */ (() => ({}))) {
  server.world.stored.set(id, bodies.map((body, offset) => ({ offset, at: end - (bodies.length - offset) * 1000, body: JSON.stringify(body), properties: {}, ...more(offset) })));
}

test("any field of a meter is charted and downloaded, also after a reload", async (page, server, look) => {
  const names = ["volts", "amps", "watts", "vars", "cos", "hertz"].flatMap((kind) => [1, 2, 3].map((phase) => kind + phase));
  const body = { ...Object.fromEntries(names.map((name) => [name, 230])), relay: true, quoted: "95.5", bins: [7], ["a_long_name_".repeat(8)]: "ok" };
  store(server, METER, [body, body]);
  await go(page, `#/devices/${METER}`);
  await shows(page, ".multiple header span", names.slice(0, 8));
  await openChooser(page);
  await page.getByText("8 of 22").waitFor();
  await look("chooser");
  await press(page, "None");
  await shows(page, ".multiple", []);
  assert.deepEqual(await download(page), ["\uFEFFoffset", "0", "1"]);
  for (const name of ["hertz3", "relay", "quoted", "bins.0", /^a_long_name/]) await page.getByRole("checkbox", { name }).check();
  const charts = ["hertz3230", "relay1", "quoted95.50", "bins.07"];
  await shows(page, ".multiple header", charts);
  await page.reload();
  await shows(page, ".multiple header", charts);
  assert.deepEqual(await download(page), [`\uFEFFoffset,hertz3,relay,quoted,bins.0,${"a_long_name_".repeat(8)}`, "0,230,true,95.5,7,ok", "1,230,true,95.5,7,ok"]);
  const asked = server.health.queries.findLast((query) => query.has("format"));
  assert.deepEqual([asked.get("format"), asked.has("timeZone")], ["spreadsheet", true]);
});

test("components are separate lines, also when they are downsampled", async (page, server, look) => {
  const bodies = Array.from({ length: 2400 }, (_, index) => (index % 2 ? { temperature: 20, on: false } : { temperature: 95, on: true }));
  store(server, METER, bodies, Date.now(), (index) => ({ system: { "dt-subject": `thermostat${(index % 2) + 1}` } }));
  await go(page, `#/devices/${METER}`);
  await shows(page, ".line-legend li", ["thermostat195", "thermostat220", "thermostat11", "thermostat20"]);
  await page.getByText("Each point is the average of 10s").waitFor();
  await openChooser(page);
  await look("components");
  await field(page, "thermostat1").uncheck();
  await shows(page, ".line-legend li", ["thermostat220", "thermostat20"]);
});

test("six buffered hours are charted as six hours", async (page, server, look) => {
  const now = Date.now();
  const readings = Array.from({ length: 74 }, (_, index) => ({ id: index % 2 ? "b" : "a", ts: now - 6 * HOUR_MS + (index >> 1) * 600_000, level: index }));
  store(server, METER, [{ readings: readings.slice(40) }, { readings: readings.slice(0, 40) }], now);
  await go(page, `#/devices/${METER}`);
  await openChooser(page);
  await page.locator('#each-choices option[value="$body.readings"]').waitFor({ state: "attached" });
  await enter(page, "Array of readings", "$body.readings");
  await enter(page, "Series key", "$item.id");
  await enter(page, "Time of a reading", "$item.ts");
  await shows(page, ".line-legend li", ["a72", "b73"]);
  await look("buffered");
  await page.reload();
  await shows(page, ".line-legend li", ["a72", "b73"]);
  const [since, until] = await drag(page, 0.25, 0.75);
  assert.deepEqual([since, until].map((ms) => Math.round((now - ms) / (HOUR_MS / 2))), [9, 3]);
});

test("the device's own time is offered, and an invalid expression is explained", async (page, server) => {
  const now = Date.now();
  store(server, METER, [{ level: 2 }, { level: 1 }], now, (index) => ({ createdAt: now - (index + 1) * HOUR_MS }));
  await go(page, `#/devices/${METER}`);
  await shows(page, ".multiple header", ["level1"]);
  await openChooser(page);
  await field(page, "Use the device's own time").check();
  await shows(page, ".multiple header", ["level2"]);
  await enter(page, "Series key", "((");
  await page.locator(".history .problem", { hasText: "the parameter series is invalid" }).waitFor();
  await enter(page, "Series key", "");
  await shows(page, ".multiple header", ["level2"]);
});

test("the axis covers the chosen range, with the silence at its end", async (page, server) => {
  const now = Date.now();
  store(server, METER, [{ level: 1 }, { level: 2 }], now - 20 * HOUR_MS);
  await go(page, `#/devices/${METER}?range=24h`);
  await shows(page, ".multiple header", ["level2"]);
  const [since, until] = await drag(page, 0.5, 0.75);
  assert.deepEqual([since, until].map((ms) => Math.round((now - ms) / (2 * HOUR_MS))), [6, 3]);
  await page.reload();
  await page.getByText("No stored message lies in this range.").waitFor();
});

test("ten devices are compared in one chart", async (page, server, look) => {
  const ids = Array.from({ length: 10 }, (_, index) => `sensor-00${index}`);
  ids.forEach((id, index) => store(server, id, Array.from({ length: 30 }, (_, turn) => ({ level: index + ((29 - turn) % 3), other: 1 })), Date.now() - index * 130));
  await go(page, `#/devices/${ids[0]}?field=level`);
  await press(page, "Compare");
  const add = async (id) => {
    await field(page, "Device ID").fill(id);
    await press(page, "Add device");
  };
  for (const id of [...ids.slice(1), "sensor-010"]) await add(id);
  await page.getByText("You can compare at most 10 devices.").waitFor();
  await page.reload();
  await shows(page, ".line-legend li", ids.map((id, index) => id + index));
  assert.equal(await page.locator(".multiple").count(), 1);
  await look("compare");
  const lines = await download(page);
  assert.deepEqual([lines.length, lines[0], lines.at(-1)], [301, "\uFEFFoffset,$connectionDeviceId,level", "29,sensor-009,9"]);
  await press(page, "Remove sensor-009");
  await add("forbidden");
  await page.getByText("forbidden: the policy doesn't cover this device").waitFor();
  await shows(page, ".line-legend li", ids.slice(0, 9).map((id, index) => id + index));
});

test("an alarm shows its series, its topic and a failed notification, and its device is marked", async (page, server, look) => {
  server.health.addTrouble(METER);
  const [hot, silent] = server.health.alarms;
  const topic = `tele/${"a_long_level".repeat(8)}/SENSOR`;
  Object.assign(hot, { series: "thermostat1", measuredAt: hot.since, failedNotifications: [{ by: "mail/on-call", at: hot.raisedAt, error: "535 <b>refused</b>" }] });
  server.health.alarms.push({ ...silent, id: "9-c", deviceId: `mqtt/${topic}`, topic });
  await go(page, "#/alarms");
  await page.locator(".alarm-card", { hasText: /thermostat1.*Measured .*The notification by mail\/on-call failed .*: 535 <b>refused<\/b>/ }).waitFor();
  assert.equal(await page.getByRole("link", { name: topic }).getAttribute("href"), `#/topics/${encodeURIComponent(topic)}`);
  await look("cards");
  await go(page, "#/overview");
  assert.equal(await page.locator(".alarm", { hasText: topic }).getAttribute("href"), `#/topics/${encodeURIComponent(topic)}`);
  await go(page, "#/devices?q=sensor-00");
  await page.locator("tr", { hasText: METER }).locator(".badge.bad", { hasText: "2 alarms" }).waitFor();
  assert.equal(await page.locator("tr", { hasText: "alarm" }).count(), 1);
  await look("device-alarms");
});

test("the alarms of a filter are acknowledged together, except those that came later", async (page, server, look) => {
  server.health.addTrouble(METER);
  server.health.addTrouble("sensor-002");
  await go(page, "#/alarms?rule=hot&state=all");
  await page.getByText("2 alarms", { exact: true }).waitFor();
  await press(page, "Acknowledge all");
  await field(page, "Note").fill("Power cut");
  server.health.alarms.push({ ...server.health.alarms[0], id: "later", raisedAt: new Date().toISOString() });
  await look("acknowledge");
  await submit(page, "Acknowledge");
  await page.getByText("Acknowledged 2 alarms.").waitFor();
  assert.deepEqual(server.health.alarms.map((alarm) => alarm.acknowledgeNote), ["Power cut", undefined, "Power cut", undefined, undefined]);
});

test("an alarm, a device and a rule are muted, and a mute is ended", async (page, server, look) => {
  server.health.addTrouble(METER);
  await go(page, "#/alarms");
  await press(page, "Add mute");
  await press(page.getByRole("dialog"), "Mute");
  await page.getByText("Enter a device or a rule.").waitFor();
  await submit(page, "Cancel");
  await press(page.locator(".alarm-card.critical"), "Mute");
  await field(page, "Ends").selectOption("At a time");
  await field(page, "End time").fill("2031-02-03T04:05");
  await field(page, "Note").fill("New valve");
  await look("mute");
  await submit(page, "Mute");
  await page.locator(".alarm-card.critical .badge", { hasText: "muted" }).waitFor();
  await go(page, `#/devices/${METER}`);
  await page.locator(".alarm-card.critical", { hasText: /New alarms of hot are muted until .*New valve/ }).waitFor();
  await press(page, "Mute device");
  await submit(page, "Mute");
  await go(page, "#/alarm-rules");
  await press(page.locator("tr", { hasText: "silent for" }), "Mute");
  await field(page, "Ends").selectOption("1d");
  await submit(page, "Mute");
  const until = await page.evaluate(() => new Date("2031-02-03T04:05").toISOString());
  assert.deepEqual(server.health.muteRequests, [{ deviceId: METER, rule: "hot", note: "New valve", until }, { deviceId: METER, for: "1h" }, { rule: "silent", for: "1d" }]);
  const rows = region(page, "Mutes").locator("tbody tr");
  await rows.nth(2).waitFor();
  await look("mutes");
  await press(rows.filter({ hasText: "New valve" }), "End");
  await submit(page, "End mute");
  await shows(page, "[aria-label=Mutes] td:nth-child(2)", ["all", "silent"]);
  server.admin.may = READER;
  await page.reload();
  await rows.nth(1).waitFor();
  assert.equal(await page.locator("#main button").count(), 0);
});

test("rules show their counts and warnings, and the editor has the options for readings", async (page, server, look) => {
  server.admin.settings["alarm-rules"].hot.ofLaterRelease = 1;
  server.health.warnings = ["`$body.temp` was never a number"];
  server.admin.effects.warnings = ["hot: it can't fire"];
  await go(page, "#/alarm-rules");
  const row = page.locator("tr", { hasText: /\$body.temp > 80.*was never a number.*1,200 evaluated7 skipped/ });
  await row.waitFor();
  await look("rules");
  await press(row, "Edit");
  const typed = { "MQTT topics": "tele/+/SENSOR", "Array of readings": "$body.readings", "Series key": "$item.id", "Time of a reading": "device" };
  for (const [name, text] of Object.entries(typed)) await field(page, name).fill(text);
  await field(page, "Encoding").selectOption("cbor");
  await press(page, "Try on stored messages");
  await page.getByRole("dialog").getByText("was never a number").waitFor();
  await look("rule-editor");
  await press(page, "Save");
  await region(page, "Warnings").getByText("hot: it can't fire").waitFor();
  assert.deepEqual(server.admin.settings["alarm-rules"].hot, {
    when: "$body.temp > 80", for: "5m", severity: "critical", ofLaterRelease: 1, topic: "tele/+/SENSOR", each: "$body.readings", series: "$item.id", time: "device", decode: "cbor",
  });
});

test("a long health issue leaves the bar whole, and stays out of the tile of the partitions", async (page, server, look) => {
  const what = `the rollout ${"with-a-long-name-".repeat(8)} has stopped itself: 3 of 3 finished devices have failed`;
  server.world.findings = [{ id: "rollout-stopped", state: "degraded", what, todo: "retry it", lasts_s: 70 }];
  await go(page, "#/overview");
  await page.locator(".pill.warn").waitFor();
  await page.locator(".tile .more", { hasText: "3 nodes up" }).waitFor();
  await look("long-issue");
  assert.ok(await page.locator("#top h1").evaluate((title) => title.scrollWidth <= title.clientWidth), "the title is cut");
});
