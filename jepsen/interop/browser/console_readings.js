// The console's charts, comparison, mutes and rule counts on a real node, with devices of `azure-iot-device`.
'use strict';

const fs = require('node:fs');
const { Message } = require('azure-iot-device');
const { assert, expect, main, newDevice, runner, test, until } = require('../node/kit');
const device_kit = require('../node/kit_device');
const { done, fits, opened, picture, withBrowser } = require('./kit_browser');

const HOUR_MS = 3_600_000;

/**
 * Registers a device, which sends some bodies. Returns its ID.
 * @param {[object, string?][]} messages Each body, perhaps with its component.
 */
async function sender(messages) {
  const identity = await newDevice('sensor');
  const device = await device_kit.opened(identity);
  for (const [body, component] of messages) {
    const message = Object.assign(new Message(JSON.stringify(body)), { contentType: 'application/json', contentEncoding: 'utf-8' });
    if (component) message.properties.add('$.sub', component);
    await device.sendEvent(message);
  }
  await device.close();
  return identity.deviceId;
}

/** @type {(page: any, hash: string) => Promise<void>} */
const go = (page, hash) => page.evaluate((/** @type {string} */ to) => { location.hash = to; }, hash);

/** @type {(page: any, texts: string[]) => Promise<unknown>} */
const hasLines = (page, texts) =>
  until(`the lines ${texts}`, async () => String(await page.locator('.line-legend li').allTextContents()) === String(texts));

/**
 * The cells of the downloaded file.
 * @param {any} page
 */
async function downloaded(page) {
  const [file] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'Download CSV' }).click()]);
  return fs.readFileSync(await file.path(), 'utf8').split('\r\n').slice(0, -1).map((line) => line.split(','));
}

/**
 * Two components have separate lines, also in a comparison. There are enough readings to downsample them.
 * @param {any} page
 */
async function compared(page) {
  const ids = [];
  for (const level of [1, 2]) {
    const body = (/** @type {number} */ add) => ({ all: Array.from({ length: 400 }, () => ({ level: String(level + add) })), level: level + add });
    ids.push(await sender([[body(10), 'left'], [body(20), 'right'], [body(10), 'left'], [body(20), 'right']]));
  }
  const lines = [`${ids[0]} · left11`, `${ids[0]} · right21`, `${ids[1]} · left12`, `${ids[1]} · right22`];
  await go(page, `#/compare?device=${ids[0]}&device=${ids[1]}&field=level`);
  await hasLines(page, lines);
  const cells = await downloaded(page);
  assert.deepStrictEqual([cells.length, cells[0], cells[8].slice(1)], [9, ['\uFEFFtime', 'series', '$connectionDeviceId', 'level'], ['right', ids[1], '22']]);
  await go(page, `#/compare?device=${ids[0]}&device=${ids[1]}&each=$body.all`);
  await page.getByText('Each point is the average').waitFor();
  await hasLines(page, lines);
}

/**
 * One message has the readings of six hours.
 * @param {any} page
 */
async function buffered(page) {
  const start = Date.now() - 6 * HOUR_MS;
  const readings = Array.from({ length: 74 }, (_, n) => ({ id: n % 2 ? 'b' : 'a', ts: start + (n >> 1) * 600_000, level: n }));
  await go(page, `#/devices/${await sender([[{ readings }]])}?each=$body.readings&series=$item.id&time=$item.ts`);
  await hasLines(page, ['a72', 'b73']);
  await picture(page, 'console-buffered');
  const times = (await downloaded(page)).slice(1).map(([time]) => Date.parse(time));
  assert.deepStrictEqual([times.length, times[0], times[73]], [74, start, start + 6 * HOUR_MS]);
}

/**
 * A rule is saved and muted, raises an alarm for each component, and both are acknowledged together.
 * @param {any} page
 */
async function alarmed(page) {
  /** @type {(scope: any, name: string) => Promise<void>} */
  const press = (scope, name) => scope.getByRole('button', { name, exact: true }).click();
  const submit = async (/** @type {string} */ name) => {
    await press(page.getByRole('dialog'), name);
    await page.getByRole('dialog').waitFor({ state: 'detached' });
  };
  const rule = page.locator('tr', { hasText: '$body.heat > 80' });
  await go(page, '#/alarm-rules');
  await press(page, 'Add rule');
  await page.getByLabel('Name', { exact: true }).fill('overheated');
  await page.getByLabel('Raise when', { exact: true }).fill('$body.heat > 80');
  await submit('Save');
  await press(rule, 'Mute');
  await submit('Mute');
  const id = await sender([[{ heat: 95 }, 'left'], [{ heat: 90 }, 'right']]);
  for (const series of ['left', 'right']) await page.locator('.alarm-card', { hasText: new RegExp(`${series}.*muted`) }).waitFor();
  await fits(page);
  await picture(page, 'console-muted');
  await press(page, 'Acknowledge all');
  await submit('Acknowledge');
  await page.getByText('Acknowledged 2 alarms.').waitFor();
  await press(page, 'End');
  await submit('End mute');
  await page.getByText('Nothing is muted.').waitFor();
  await go(page, `#/devices?q=${id}`);
  await page.locator('tr', { hasText: id }).getByText('2 alarms').waitFor();
  await go(page, '#/alarm-rules');
  await rule.getByText('2 evaluated').waitFor();
  await press(rule, 'Delete');
  await submit('Delete');
  assert.deepStrictEqual((await expect('GET', '/hub/alarm-mutes')).mutes, []);
}

test(
  'browser.console.readings',
  () =>
    withBrowser(async (browser) => {
      const page = await opened(browser, (await runner('console')).split('\n')[0]);
      await page.locator('.pill.live').waitFor();
      await compared(page);
      await buffered(page);
      await alarmed(page);
      await done(page);
    }),
  'lone',
);

main();
