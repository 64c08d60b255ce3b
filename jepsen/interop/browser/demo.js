// `fleetline demo`, which `make run` starts: aircraft move over the map, its rule raises alarms, Ctrl-C ends it, and
// a second run goes on with the data.
'use strict';

const { spawn } = require('node:child_process');
const fs = require('node:fs');
const os = require('node:os');
const path = require('node:path');
const { WAIT_MS, assert, main, runner, test, until, within } = require('../node/kit');
const { binary, done, known, opened, picture, withBrowser } = require('./kit_browser');

const ROOT = path.join(__dirname, '../../..');

/// A running demo, and what it has said so far.
async function started(data) {
  const { processes } = await runner('info');
  // As fast as it flies for people: faster, and a small machine falls behind.
  const command = ['demo', '--data', data, '--no-browser'];
  const child = spawn(binary(processes[0]), command, { cwd: ROOT, stdio: ['ignore', 'pipe', 'inherit'] });
  const demo = { child, said: '' };
  child.stdout.on('data', (text) => {
    demo.said += text;
    process.stdout.write(text);
  });
  demo.ended = new Promise((resolve) => {
    child.on('exit', (code, signal) => resolve(signal || code));
  });
  process.on('exit', () => child.kill('SIGKILL'));
  const address = () => {
    assert.strictEqual(child.exitCode, null, `the demo has ended: ${demo.said}`);
    return /http:\/\/127\.0\.0\.1:\d+\/console\/#token=\S+/.exec(demo.said)?.[0];
  };
  demo.page = await until('the address of the page', address);
  await until('it begins', () => /starting the recording|continuing at/.test(demo.said));
  return demo;
}

/// Waits for the function apps. With WebAssembly, the first deployment compiles a component, which takes long.
async function deployed(demo) {
  await until('the functions are deployed', () => /functions +deployed/.test(demo.said), 8 * WAIT_MS);
  const before = demo.said.split(/functions +deployed/)[0];
  assert.match(before, /starting the recording|continuing at/, 'the aircraft waited for the functions');
}

/// The good version reaches the aircraft, and the bad version stops its rollout.
async function rolledOut(demo) {
  for (const step of ['1.1.0: stage 2', '1.2.0: stage 1', '1.2.0: stopped itself']) {
    const isShown = () => {
      assert.strictEqual(/rollouts are not shown.*|1\.1\.0: stopped.*/.exec(demo.said)?.[0], undefined);
      return demo.said.includes(`transponder ${step}`);
    };
    await until(`the rollout of ${step}`, isShown, 4 * WAIT_MS);
  }
  assert.match(demo.said, /transponder 1\.1\.0: (\d+) of \1 aircraft have installed it/);
}

/**
 * The first screen says that the stopped rollout is deliberate, and keeps its bar whole.
 * @param {any} page
 */
async function explained(page) {
  await page.getByRole('link', { name: 'Overview', exact: true }).click();
  await page.locator('.pill', { hasText: 'The rollout deliberately-bad-firmware has stopped itself' }).waitFor({ timeout: 4 * WAIT_MS });
  const parts = page.locator('#top, #top h1, .pill .name');
  assert.ok(await parts.evaluateAll((all) => all.every((part) => part.scrollWidth <= part.clientWidth)), 'the bar cuts something off');
  assert.doesNotMatch(await page.locator('.tile', { hasText: 'Partitions' }).textContent(), /rollout/);
  await picture(page, 'demo-stopped');
}

/// The route's counts rise in the status line and in the console.
async function routed(demo, page) {
  await until('the status line counts routed messages', () => / [1-9]\d* routed /.test(demo.said), 4 * WAIT_MS);
  await page.getByRole('link', { name: 'Routes', exact: true }).click();
  const delivered = page.getByRole('table', { name: 'Endpoints' }).locator('td.num').first();
  const count = async () => Number((await delivered.textContent()).replace(/\D/g, ''));
  const before = await count();
  await until('the count of deliveries rises', async () => (await count()) > before, 4 * WAIT_MS);
}

/**
 * An alarm has started the workflow, and the console shows the run with its data.
 * @param {any} page
 */
async function followedUp(page) {
  await page.getByRole('link', { name: 'Workflows', exact: true }).click();
  await page.getByLabel('Status', { exact: true }).selectOption('Succeeded');
  const runs = page.getByRole('table', { name: 'Runs' }).locator('tbody tr', { hasText: /Succeeded.*flights\/follow-up/ });
  // The list changes with each alarm, so a slow browser could keep missing the link.
  const address = await runs.getByRole('link').first().getAttribute('href');
  await picture(page, 'demo-workflows');
  await page.evaluate((hash) => { location.hash = hash; }, address);
  await page.getByRole('button', { name: /^(Alert_operators|Close_incident): Succeeded/ }).waitFor();
  await page.getByRole('button', { name: 'Read_twin: Succeeded' }).click();
  assert.match(await page.getByLabel('Outputs').textContent(), /"state": "open"/);
  await picture(page, 'demo-run');
}

/// As Ctrl-C does.
async function ended(demo) {
  demo.child.kill('SIGINT');
  assert.strictEqual(await within('the end', demo.ended), 0, demo.said);
  // The process can exit before its last output has been read.
  await until('the summary', () => demo.said.includes('each acknowledged once it was on disk'));
}

test(
  'browser.demo',
  () =>
    withBrowser(async (browser) => {
      const data = fs.mkdtempSync(path.join(os.tmpdir(), 'interop-demo-'));
      process.on('exit', () => {
        try {
          fs.rmSync(data, { recursive: true, force: true });
        } catch {
          // A demo that didn't end still writes there; why it didn't has been said.
        }
      });
      const first = await started(data);
      const page = await opened(browser, first.page);
      await page.locator('.pill.live').waitFor();
      const moving = () =>
        known(page, (store) => [...store.places.values()].filter((place) => place.trail.length > 3).length);
      await until('aircraft move', async () => (await moving()) > 20, 4 * WAIT_MS);
      await deployed(first);
      // What is shown is of now: the newest record is near the end of its partition.
      await until('the page is with the present', () =>
        known(page, (store) => {
          const newest = new Map(store.records.map((record) => [record.partition, record.offset]));
          return [...newest].every(([partition, offset]) => store.heads.get(partition).end - offset < 300);
        }),
      );
      await picture(page, 'demo');
      // The overview polls for active alarms, and can miss a short climb. This list keeps the cleared alarms too.
      await page.evaluate(() => { location.hash = '#/alarms'; });
      const aircraft = await page.locator('.alarm-card', { hasText: 'steep' }).getByRole('link').first().getAttribute('href');
      await page.evaluate((hash) => { location.hash = hash; }, aircraft);
      await page.locator('.multiple', { hasText: 'altitude' }).locator('canvas').waitFor();
      await routed(first, page);
      await followedUp(page);
      await rolledOut(first);
      await explained(page);
      await done(page);
      await ended(first);
      const second = await started(data);
      await until('it goes on', () => second.said.includes('continuing at'));
      await deployed(second);
      assert.match(second.said, /unchanged/);
      assert.match(second.said, /the routes of the last run continue/);
      assert.match(second.said, /the rules of the last run continue/);
      assert.match(second.said, /the workflows of the last run continue/);
      await ended(second);
    }),
  'tiers/browser',
);

main();
