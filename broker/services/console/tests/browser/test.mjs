// The console in a real browser (Debian's headless Chromium), against the mock server. Started by run.sh.
//
// Fails on the first thing that isn't so, on any script error, and on anything that the page's policy refuses.
// ONLY selects tests by a part of their name, and VIEWS selects the pages of the test of every view.
// QUICK=1 runs the tests of this file, and only the first test of each `*-tests.mjs`.

import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { ACCESS_TESTS } from "./access-tests.mjs";
import { ADMIN_TESTS, signOut } from "./admin-tests.mjs";
import { DATA_TESTS } from "./data-tests.mjs";
import { HEALTH_TESTS } from "./health-tests.mjs";
import { chromium } from "./packages.mjs";
import { READING_TESTS } from "./reading-tests.mjs";
import { CONNECTION_STRING, start, token } from "./server.mjs";
import { SESSION_TESTS } from "./session-tests.mjs";
import { WORKFLOW_TESTS } from "./workflow-tests.mjs";

const shots = process.argv[2];
if (shots) mkdirSync(shots, { recursive: true });
/** Ends what hangs; nothing has to be faster. */
const HANG_MS = 120_000;
const browser = await chromium.launch({
  timeout: HANG_MS,
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium-headless-shell",
  args: ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
});
const DESKTOP = { width: 1440, height: 900 }, PHONE = { width: 390, height: 844 };
/** Little enough that a browser that hardly gets a processor keeps up; pictures show more. */
const WORLD = shots ? {} : { planes: 40, every: 1000 };
const tests = [];
const test = (name, work) => tests.push([name, work]);

/** A page whose errors count. It glides only where that matters: without a graphics card it costs most of a processor. */
async function open(server, { viewport = DESKTOP, colorScheme = "dark", reducedMotion = "reduce", at = `#token=${token()}`, allow = () => false } = {}) {
  const context = await browser.newContext({ viewport, colorScheme, reducedMotion, deviceScaleFactor: viewport === PHONE ? 2 : 1, hasTouch: viewport === PHONE });
  context.setDefaultTimeout(HANG_MS);
  const page = await context.newPage();
  page.problems = [];
  page.on("pageerror", (error) => page.problems.push(error.message));
  page.on("console", (message) => { if (message.type() === "error" && !allow(message.text())) page.problems.push(message.text()); });
  page.on("request", (request) => { if (!request.url().startsWith(server.base)) page.problems.push(`asked elsewhere: ${request.url()}`); });
  await page.goto(`${server.base}/console/${at}`);
  page.done = async () => {
    assert.deepEqual(page.problems, []);
    await context.close();
  };
  return page;
}

const shot = async (page, name) => { if (shots) await page.screenshot({ path: `${shots}/${name}.png` }); };
const isLive = (page) => page.locator(".pill.live").waitFor();
const onMap = (page) => page.locator(".map-info", { hasText: "on the map" }).waitFor();
/** Nothing is wider than the screen, or than a part that would cut it off; says what is. */
const fits = async (page) => assert.deepEqual(await page.evaluate(() => {
  const main = document.getElementById("main");
  // A chart gets its size a frame after its panel does.
  const parts = "#top, .panel:not(:has(.uplot)), .panel > header, .legend, .line-legend, .field-chooser, .checks, .dialog-body";
  const cut = [...document.querySelectorAll(parts)].filter((one) => one.scrollWidth > one.clientWidth + 1);
  if (cut.length > 0) return cut.map((one) => `${one.tagName} ${one.className}: ${one.scrollWidth} of ${one.clientWidth}, ${one.textContent.slice(0, 60)}`);
  if (document.documentElement.scrollWidth <= innerWidth && main.scrollWidth <= main.clientWidth) return [];
  const over = [...document.querySelectorAll("body *")].filter((one) => one.getBoundingClientRect().right > innerWidth);
  return [`page ${document.documentElement.scrollWidth} of ${innerWidth}, main ${main.scrollWidth} of ${main.clientWidth}`, ...over.slice(0, 20).map((one) => `${one.tagName} ${one.className}: ${one.getBoundingClientRect().right}, ${one.textContent.slice(0, 60)}`)];
}), [], `${page.url()} is wider than the screen`);

/** Texts that are too faint against what they stand on (WCAG 2.2, 1.4.3: 4.5, large ones 3). */
const faintTexts = (page) => page.evaluate(() => {
  const parse = (text) => (text.match(/[\d.]+/g) ?? []).map(Number);
  const over = ([r, g, b, a = 1], under) => [r, g, b].map((c, i) => c * a + under[i] * (1 - a));
  const light = ([r, g, b]) => [r, g, b].map((c) => { c /= 255; return c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4; }).reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0);
  const ground = (element) => {
    const colors = [];
    for (let one = element; one; one = one.parentElement) colors.push(parse(getComputedStyle(one).backgroundColor));
    return colors.reverse().filter((c) => c.length >= 3).reduce((under, c) => over(c, under), [255, 255, 255]);
  };
  const found = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const element = walker.currentNode.parentElement;
    if (!walker.currentNode.data.trim() || !element.checkVisibility() || element.closest("script, noscript, :disabled, .said, .skip")) continue;
    const style = getComputedStyle(element);
    const under = ground(element), text = over(parse(style.color), under);
    const [a, b] = [light(text), light(under)].sort((x, y) => y - x);
    const least = parseFloat(style.fontSize) >= 24 || (parseFloat(style.fontSize) >= 18.6 && Number(style.fontWeight) >= 700) ? 3 : 4.5;
    if ((a + 0.05) / (b + 0.05) < least - 0.01) found.push(`${walker.currentNode.data.trim().slice(0, 30)}: ${((a + 0.05) / (b + 0.05)).toFixed(2)} (${element.className || element.tagName})`);
  }
  return [...new Set(found)];
});

/** Things to press without a name. */
const nameless = (page) => page.evaluate(() => [...document.querySelectorAll("button, a[href], input, textarea")]
  .filter((one) => one.checkVisibility() && !(one.ariaLabel || one.title || one.textContent.trim() || one.labels?.length || one.placeholder)).map((one) => one.outerHTML.slice(0, 80)));

/** Column headers without a text, search forms that can't be told apart, and tables that only a pointer can scroll. */
const barriers = (page) => page.evaluate(async () => {
  // Resize observers run between two frames.
  await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
  const all = (selector) => [...document.querySelectorAll(selector)];
  return [
    ...all("th").filter((one) => !one.textContent.trim()),
    ...all("[role=search]").filter((one, at, forms) => forms.findIndex((other) => other.ariaLabel === one.ariaLabel) !== at),
    ...all(".table-wrap").filter((one) => one.scrollWidth > one.clientWidth && one.getAttribute("tabindex") !== "0"),
  ].map((one) => one.outerHTML.slice(0, 80));
});

test("a token in the address signs in and leaves no trace there", async (server) => {
  const page = await open(server);
  await isLive(page);
  assert.equal(new URL(page.url()).hash, "#/overview");
  await page.reload();
  await isLive(page);
  const fresh = await page.context().newPage();
  await fresh.goto(`${server.base}/console/`);
  await fresh.locator("#connection-string").waitFor();
  await page.done();
});

test("a connection string signs in, a wrong key doesn't", async (server) => {
  const page = await open(server, { at: "", allow: (text) => text.includes("401") });
  await page.locator("#connection-string").fill(CONNECTION_STRING.replace("AAEC", "BBBB"));
  await page.locator("button[type=submit]").click();
  await page.locator(".problem", { hasText: "rejected" }).waitFor();
  await page.locator("#connection-string").fill("HostName=h;DeviceId=d;SharedAccessKey=a2V5");
  await page.locator("button[type=submit]").click();
  await page.locator(".problem", { hasText: "a device's connection string" }).waitFor();
  await shot(page, "signin-problem");
  await page.locator("#connection-string").fill(CONNECTION_STRING);
  await page.locator("#connection-string").press("Enter");
  await isLive(page);
  await page.done();
});

test("an issuer signs in, and leaves no trace in the address", async () => {
  const server = await start({ ...WORLD, issuer: "login.example.com" });
  const page = await open(server, { at: "", allow: (text) => /status of 401/.test(text) });
  await page.getByRole("button", { name: "Sign in with login.example.com" }).click();
  await isLive(page);
  assert.equal(page.url(), `${server.base}/console/#/overview`);
  assert.equal(await page.evaluate(() => sessionStorage.getItem("fleetline.ticket")), null);
  // What was begun elsewhere ends here.
  await page.evaluate(() => sessionStorage.clear());
  await page.goto(`${server.base}/console/?code=c&state=s`);
  await page.getByText("This sign-in was begun in another tab.").waitFor();
  await page.done();
  await server.stop();
});

test("a session is renewed before and after its token expires, until the provider refuses", async () => {
  const server = await start({ ...WORLD, issuer: "login.example.com" });
  const page = await open(server, { at: "", allow: (text) => /status of 401/.test(text) });
  const offer = page.getByRole("button", { name: "Sign in with login.example.com" });
  const reloadWith = async (kept, renewal) => {
    await page.evaluate((values) => Object.assign(sessionStorage, values), { "fleetline.token": kept, "fleetline.renewal": renewal });
    await page.reload();
  };
  const hasRenewal = (renewal) => page.waitForFunction((value) => sessionStorage.getItem("fleetline.renewal") === value, renewal);
  await offer.click();
  await isLive(page);
  await hasRenewal("first");
  for (const ttl of [12, -60]) {
    await reloadWith(token(ttl), "first");
    await hasRenewal("second");
    await isLive(page);
  }
  await reloadWith(token(-60), "second");
  await offer.waitFor();
  await hasRenewal(null);
  await page.done();
  await server.stop();
});

test("the menu follows a role that changes at a renewal", async (server) => {
  const page = await open(server);
  const policies = page.locator('#nav a[href="#/policies"]');
  await policies.waitFor();
  await page.route("**/sign-in/renew", (route) => {
    server.state.admin.may = { ...server.state.admin.may, settings: false };
    return route.fulfill({ json: { token: token(3600, "reader"), renewal: "second" } });
  });
  await page.evaluate(async (kept) => (await import("./js/session.js")).keep(kept, "first"), token(12, "owner"));
  await policies.waitFor({ state: "detached" });
  await isLive(page);
  assert.equal(await policies.count(), 0);
  await page.done();
});

test("the menu follows policies that change at a renewal", async (server) => {
  const page = await open(server);
  const policies = page.locator('#nav a[href="#/policies"]');
  await policies.waitFor();
  await page.route("**/sign-in/renew", (route) => {
    server.state.admin.may = { audit: true };
    return route.fulfill({ json: { token: token(3600, "member", ["auditor"]), renewal: "second" } });
  });
  await page.evaluate(async (kept) => (await import("./js/session.js")).keep(kept, "first"), token(12, "member", ["iothubowner"]));
  await page.locator(".audit-details").first().waitFor();
  assert.equal(await policies.count(), 0);
  await page.done();
});

test("the overview lives: rates, map, alarms, records", async (server) => {
  const page = await open(server, { reducedMotion: "no-preference" });
  await onMap(page);
  await page.locator(".tile .value", { hasText: /^\d/ }).first().waitFor();
  await page.locator(".record").first().waitFor();
  for (const [i, text] of ["turned back over the alps", "two aircraft within 1.8 km", "squawks 7600", "descends fast below 900 m"].entries()) {
    server.send("alarm", { device: server.world.planes[i * 7].id, text, level: ["info", "critical", "warning", "critical"][i], at: Date.now() - (4 - i) * 9000 });
  }
  await page.locator(".alarm", { hasText: "descends fast" }).waitFor();
  assert.match(await page.locator("#said").textContent(), /^Alarm of icao/);
  server.send("alarm", { device: "<img src=x onerror=alert(1)>", text: "<b>not markup</b>" });
  await page.locator(".alarm", { hasText: "<b>not markup</b>" }).waitFor();
  await page.waitForFunction(() => document.querySelector(".chart-box .u-over") !== null);
  await page.locator(".alarm", { hasText: "two aircraft" }).click();
  await page.locator(".map-card").waitFor();
  await page.locator(".map-card dd", { hasText: "°" }).waitFor();
  await page.keyboard.press("Escape");
  await fits(page);
  await signOut(page);
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  await page.done();
});

test("the overview has a map only once a device reports a position", async () => {
  const server = await start({ ...WORLD, planes: 0 });
  const page = await open(server);
  await isLive(page);
  // A tick is followed by a message without positions.
  await page.locator(".tile .value", { hasText: /^[\d.]+k?\/s/ }).first().waitFor();
  await page.getByRole("link", { name: "Set up alarm rules" }).waitFor();
  assert.equal(await page.locator(".map").count(), 0);
  await shot(page, "overview-without-map");
  server.send("positions", { rows: [["van-3", 46.5, 6.6, null, null, null, Date.now(), null]] });
  await onMap(page);
  await page.done();
  await server.stop();
});

test("the live feed works below a proxy's path prefix", async () => {
  const server = await start({ ...WORLD, prefix: "/plant/iot" });
  const page = await open(server);
  await onMap(page);
  await page.locator(".record").first().waitFor();
  await page.done();
  await server.stop();
});

test("on a phone, the menu opens to all pages, and the actions of policies are on the screen", async (server) => {
  Object.assign(server.admin.settings.policies, { provisioningserviceowner: { ...server.admin.settings.policies.service, rights: ["registrationStatusWrite"] } });
  const page = await open(server, { viewport: PHONE });
  await isLive(page);
  const menu = page.getByRole("button", { name: "Menu" });
  const cutOff = (selector) => page.locator(selector).evaluateAll((all) => all.filter((one) => one.getBoundingClientRect().right > innerWidth).map((one) => one.textContent));
  assert.deepEqual(await page.locator("#nav").getByRole("link").allInnerTexts(), ["Overview", "Devices", "Alarms", "Records", "Health"]);
  await menu.click();
  assert.equal(await page.locator(".nav-item").filter({ visible: false }).count(), 0);
  assert.deepEqual(await cutOff(".nav-item"), []);
  await shot(page, "menu-phone");
  await page.keyboard.press("Escape");
  assert.equal(await menu.getAttribute("aria-expanded"), "false");
  await menu.click();
  await page.getByRole("link", { name: "Policies" }).click();
  await page.getByRole("button", { name: "Rotate key" }).first().waitFor();
  assert.equal(await menu.getAttribute("aria-expanded"), "false");
  assert.deepEqual(await cutOff("td.actions button"), []);
  assert.equal(await page.locator(".table-wrap").evaluate((table) => table.scrollWidth - table.clientWidth), 0);
  await page.done();
});

test("keys: sections, search, tables, map, help", async (server) => {
  const page = await open(server);
  await onMap(page);
  await page.keyboard.press("g");
  await page.keyboard.press("d");
  await page.locator("tbody tr").first().waitFor();
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("ArrowDown");
  const second = await page.locator("tbody tr").nth(1).evaluate((row) => row === document.activeElement);
  assert.equal(second, true);
  await page.keyboard.press("Enter");
  await page.locator(".device-head .badge").waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("sensor-00");
  await page.keyboard.press("Enter");
  await page.locator(".list-foot", { hasText: "10 devices" }).waitFor();
  assert.equal(await page.locator("tbody tr").count(), 10);
  await page.keyboard.press("?");
  await page.locator("dialog[open]").waitFor();
  await shot(page, "help");
  await page.keyboard.press("Escape");
  await page.keyboard.press("g");
  await page.keyboard.press("o");
  await onMap(page);
  await page.keyboard.press("m");
  await page.keyboard.press("n");
  await page.locator(".map-card").waitFor();
  const chosen = await page.locator(".map-card header span").textContent();
  await page.keyboard.press("Enter");
  await page.locator(".device-head h1", { hasText: chosen }).waitFor();
  // The map has a key of its own that is the second one of a pair.
  await page.keyboard.press("g");
  await page.keyboard.press("o");
  await onMap(page);
  await page.keyboard.press("m");
  await page.keyboard.press("g");
  await page.keyboard.press("p");
  await page.locator("tbody td b", { hasText: /^0$/ }).first().waitFor();
  await page.done();
});

test("a node that is down shows on each page", async (server) => {
  const page = await open(server);
  await isLive(page);
  await page.locator(".tile .more", { hasText: "3 nodes up" }).waitFor();
  server.world.nodeDown = true;
  await page.locator(".pill.warn", { hasText: "Node 3 is down" }).waitFor();
  await page.locator(".tile .more.warn", { hasText: "Node 3 is down" }).waitFor();
  await page.keyboard.press("g");
  await page.keyboard.press("n");
  await page.locator(".node-card .badge.bad", { hasText: "unreachable" }).waitFor();
  await page.locator(".node-card dd", { hasText: `${server.world.planes.length + 6}` }).waitFor();
  await page.locator(".pill").click();
  await page.locator(".finding", { hasText: "node 3 is away" }).waitFor();
  await page.done();
});

test("a device: charts, records, twin, and a change of it", async (server) => {
  const id = server.world.planes[3].id;
  const page = await open(server, { allow: (text) => text.includes("412") });
  await isLive(page);
  await page.goto(`${server.base}/console/#/devices/${id}`);
  await page.locator(".multiple canvas").nth(3).waitFor();
  assert.equal(await page.locator(".multiple header span", { hasText: "latitude" }).count(), 0);
  await page.locator(".tree .badge", { hasText: "pending" }).waitFor();
  await page.locator(".record-row summary").first().click();
  await page.locator(".record-row .tree .key", { hasText: "callsign" }).first().waitFor();
  await page.locator(".mini-map canvas").first().waitFor();
  await page.waitForTimeout(shots ? 1500 : 0);
  await shot(page, "device-dark");
  await page.getByRole("button", { name: "Edit" }).click();
  const text = page.locator(".editor textarea");
  await text.fill("[1]");
  await page.getByRole("button", { name: "Apply" }).click();
  await page.locator(".editor .problem", { hasText: "object" }).waitFor();
  const { units, ...rest } = server.world.desired;
  await text.fill(JSON.stringify({ ...rest, intervalSeconds: 10 }));
  await page.getByRole("button", { name: "Apply" }).click();
  await page.locator(".tree .number", { hasText: /^10$/ }).waitFor();
  assert.deepEqual(server.state.patches.at(-1), { desired: { units: null, intervalSeconds: 10 }, version: 7 });
  await page.getByRole("button", { name: "Edit" }).click();
  server.world.version += 1;
  await text.fill("{}");
  await page.getByRole("button", { name: "Apply" }).click();
  await page.locator(".editor .problem", { hasText: "changed since you opened it" }).waitFor();
  await page.done();
});

test("topics: retained messages, publishing, live messages", async (server) => {
  const page = await open(server, { at: `#token=${token()}` });
  await isLive(page);
  await page.evaluate(() => { location.hash = "#/topics"; });
  const retained = page.getByRole("region", { name: "Retained messages" });
  await retained.locator("details details", { hasText: "17 (2)" }).getByText("door = open").waitFor();
  await shot(page, "topics");
  await page.getByLabel("Topic filter for retained messages").fill("site/17/#");
  await page.getByLabel("Topic filter for retained messages").press("Enter");
  await retained.getByText("door = closed").waitFor({ state: "detached" });
  await retained.getByText("door = open").click();
  await page.getByRole("button", { name: "Subscribe" }).click();
  await page.getByText("Waiting for messages.").waitFor();
  await page.getByLabel("Topic", { exact: true }).fill("site/17/mode");
  await page.getByLabel("Message", { exact: true }).fill("night");
  await page.getByLabel("Retain", { exact: true }).check();
  await page.getByRole("button", { name: "Publish" }).click();
  await page.getByRole("log", { name: "Messages" }).locator("code", { hasText: "night" }).waitFor();
  await page.getByRole("button", { name: "Stop" }).click();
  await retained.locator("code", { hasText: "night" }).waitFor();
  while (server.state.listeners.size > 0) await new Promise((done) => setTimeout(done, 10));
  await page.done();
});

test("the link breaks and comes back", async (server) => {
  const page = await open(server, { allow: (text) => /WebSocket|status of 404|Failed to load/.test(text) });
  await isLive(page);
  server.state.live = false;
  server.dropLive();
  // Nothing lets it in again until this has been seen.
  await page.locator(".pill.lost").waitFor();
  await page.locator("#banner", { hasText: "Connection lost" }).waitFor();
  await shot(page, "lost");
  server.state.live = true;
  await isLive(page);
  assert.equal(await page.locator("#banner").isHidden(), true);
  await page.done();
});

test("without a realtime tier the page polls", async () => {
  const server = await start({ ...WORLD, live: false });
  const page = await open(server, { allow: (text) => text.includes("404") });
  await page.locator(".pill.polling").waitFor();
  await page.locator(".tile .value", { hasText: /^[\d.]+k?\/s/ }).first().waitFor();
  await page.done();
  await server.stop();
});

test("a token that is over asks to sign in again", async (server) => {
  const page = await open(server, { at: "#token=a.b.c", allow: (text) => text.includes("401") });
  await page.locator("#connection-string").waitFor();
  await page.done();
});

test("the system turns light: what is drawn does, too", async (server) => {
  const page = await open(server);
  await onMap(page);
  // Something moves, so the page looks at its colours all the time.
  server.send("alarm", server.world.alarm(Date.now()));
  await page.locator(".alarm").first().waitFor();
  await page.emulateMedia({ colorScheme: "light" });
  await page.screenshot();
  await page.waitForFunction(() => {
    const [r, g, b] = document.querySelector(".map canvas").getContext("2d").getImageData(3, 3, 1, 1).data;
    return r + g + b > 500;
  });
  await page.done();
});

test("every view in both themes and on a phone: readable, named, within the screen", async (server) => {
  const id = server.world.planes[8].id;
  server.health.addTrouble(id);
  const views = [["overview", "#/overview", ".record"], ["devices", "#/devices", "tbody tr"], ["device", `#/devices/${id}`, ".multiple canvas"], ["nodes", "#/nodes", ".node-card"], ["partitions", "#/partitions", "tbody tr"], ["topics", "#/topics", ".tree"], ["functions", "#/functions", ".function .logs p"], ["about", "#/about", ".facts"], ["none", "#/devices?q=nothing", ".empty"],
    ["alarms", "#/alarms", ".alarm-card"], ["alarm-rules", "#/alarm-rules", "td.actions"], ["topic", `#/topics/${id}`, ".multiple canvas"],
    ["compare", `#/compare?device=${id}&device=${server.world.planes[9].id}`, ".line-legend"],
    ["records", "#/records", ".record-row"], ["groups", "#/groups", "tbody tr"], ["group", "#/groups/archive", ".facts"], ["mqtt-clients", "#/mqtt-clients", "tbody tr"], ["mqtt-client", "#/mqtt-clients/pumps", ".facts"],
    ["mqtt-sessions", "#/mqtt-sessions", ".list-foot"], ["mqtt-session", "#/mqtt-sessions/dashboard", ".facts"], ["health", "#/health", ".empty"], ["signalr", "#/signalr", "td.wraps"], ["backups", "#/backups", ".facts"],
    ["routes", "#/routes", "td.wraps"], ["endpoint", "#/endpoints/pager", ".facts"], ["dead-letters", "#/dead-letters/pager", "td.actions"],
    ["policies", "#/policies", "td.actions"], ["setting", "#/settings/signalr", "legend"], ["settings", "#/settings", "tbody tr"], ["audit", "#/audit", "td.wraps"],
    ["permissions", "#/permissions", "tbody tr"], ["permissions-of", "#/permissions/policy%20support", ".permissions"]];
  for (const [kind, options] of [["dark", { reducedMotion: "no-preference" }], ["light", { colorScheme: "light" }], ["phone-dark", { viewport: PHONE }], ["phone-light", { viewport: PHONE, colorScheme: "light" }], ["small", { viewport: { width: 360, height: 640 } }], ["tablet", { viewport: { width: 900, height: 1100 } }]]) {
    const page = await open(server, options);
    await onMap(page);
    for (let i = 0; i < 5; i++) server.send("alarm", { ...server.world.alarm(Date.now() - (5 - i) * 7000) });
    for (const [name, hash, sign] of views.filter(([view]) => process.env.VIEWS?.split(",").includes(view) ?? true)) {
      await page.evaluate((to) => { location.hash = to; }, hash);
      await page.locator(sign).first().waitFor();
      if (shots && ["overview", "device"].includes(name)) await page.waitForTimeout(kind === "dark" ? 9000 : 2500);
      await shot(page, `${name}-${kind}`);
      await fits(page);
      assert.equal(await page.evaluate(() => document.documentElement.scrollHeight - innerHeight), 0, `${name} ${kind} has a second scroll bar`);
      assert.deepEqual(await nameless(page), [], `${name} ${kind}`);
      assert.deepEqual(await barriers(page), [], `${name} ${kind}`);
      assert.deepEqual(await faintTexts(page), [], `${name} ${kind}`);
      if (name === "overview" && kind !== "small") {
        await page.locator(".alarm").first().click();
        await page.locator(".map-card").waitFor();
        if (shots) await page.waitForTimeout(900);
        await shot(page, `chosen-${kind}`);
      }
    }
    await page.done();
  }
});

const chosen = (list) => (process.env.QUICK === "1" ? list.slice(0, 1) : list);

for (const [name, hash, steps, statuses = ["412"]] of [ACCESS_TESTS, ADMIN_TESTS, DATA_TESTS, HEALTH_TESTS, SESSION_TESTS, WORKFLOW_TESTS].flatMap(chosen)) {
  test(name, async (server) => {
    const page = await open(server, { allow: (text) => statuses.some((status) => text.includes(status)) });
    await isLive(page);
    await page.evaluate((to) => { location.hash = to; }, hash);
    await steps(page, server);
    await page.done();
  });
}

for (const [name, steps] of chosen(READING_TESTS)) {
  for (const [kind, viewport] of [["desktop", DESKTOP], ["phone", PHONE]]) {
    test(`${name} (${kind})`, async (server) => {
      const page = await open(server, { viewport, allow: (text) => /status of 40[03]/.test(text) });
      await isLive(page);
      await steps(page, server, async (view) => {
        assert.deepEqual(await barriers(page), [], view);
        await shot(page, `${view}-${kind}`);
        await fits(page);
        assert.deepEqual([...await nameless(page), ...await faintTexts(page)], [], view);
      });
      await page.done();
    });
  }
}

let failed = 0;
const wanted = process.env.ONLY ? tests.filter(([name]) => name.includes(process.env.ONLY)) : tests;
for (const [name, work] of wanted) {
  const server = await start(WORLD);
  try {
    await work(server);
    assert.deepEqual(server.state.failures, []);
    console.log(`ok   ${name}`);
  } catch (error) {
    failed += 1;
    console.log(`FAIL ${name}\n${error.stack}`);
  }
  await server.stop();
}
await browser.close();
console.log(`${wanted.length - failed} of ${wanted.length} passed`);
process.exit(failed > 0 ? 1 : 0);
