// Administration in the console of a real node. An owner makes each change through the page, and the REST API or the CLI
// confirms it. A reader gets neither the pages nor the changes.
'use strict';

const { randomBytes } = require('node:crypto');
const { join } = require('node:path');
const { isDeepStrictEqual } = require('node:util');
const mqtt = /** @type {any} */ (require('mqtt'));
const { assert, expect, main, newDevice, runner, test, until, within } = require('../node/kit');
const { done, opened, picture, withBrowser } = require('./kit_browser');

/** @typedef {any} Page A page of Playwright, or a locator in it. */

const DEVICE = 'admin-device';
const CLIENT = 'admin-client';
const GROUP = 'admin-group';
const READER = 'admin-reader';
const RECORDS = 12;

/** @type {(scope: Page, name: string) => Promise<void>} */
const press = (scope, name) => scope.getByRole('button', { name, exact: true }).click();
/** @type {(scope: Page, name: string) => Page} */
const field = (scope, name) => scope.getByLabel(name, { exact: true });
/** @type {(page: Page, text: string) => Page} */
const row = (page, text) => page.locator('tbody tr', { hasText: text });
/** @type {(page: Page, path: string) => Promise<void>} */
const go = (page, path) => page.evaluate((/** @type {string} */ to) => void (location.hash = to), `#/${path}`);
/** @type {(...words: string[]) => Promise<string>} */
const fleetline = (...words) => runner('fleetline', { arguments: words });
/** @type {(path: string) => Promise<number>} */
const statusOf = async (path) => (await runner('rest', { method: 'GET', path })).status;

/**
 * Presses a button of the open dialog, and waits until that dialog has closed.
 * @param {Page} page
 * @param {string} name
 */
async function finish(page, name) {
  const title = await page.locator('dialog.dialog').last().getAttribute('aria-label');
  const dialog = page.getByRole('dialog', { name: title, exact: true });
  await press(dialog, name);
  await dialog.waitFor({ state: 'detached' });
}

/** @param {Page} page */
async function addDevice(page) {
  await go(page, 'devices');
  await press(page, 'Add device');
  await field(page, 'Device ID').fill(DEVICE);
  await finish(page, 'Add');
  const { primaryKey } = (await expect('GET', `/devices/${DEVICE}`)).authentication.symmetricKey;
  assert((await page.locator('.secret').textContent()).endsWith(`;DeviceId=${DEVICE};SharedAccessKey=${primaryKey}`));
  await finish(page, 'Done');
  await row(page, DEVICE).getByRole('link').click();
  await press(page, 'Tags');
  await press(page, 'Edit');
  await field(page, 'Tags').fill('{"site": "north"}');
  await press(page, 'Apply');
  await page.locator('.tree .string', { hasText: 'north' }).waitFor();
  assert.deepStrictEqual((await expect('GET', `/twins/${DEVICE}`)).tags, { site: 'north' });
  return primaryKey;
}

/** @param {Page} page */
async function removeDevice(page) {
  await go(page, `devices/${DEVICE}`);
  await press(page, 'Disable');
  await finish(page, 'Disable');
  assert.strictEqual((await expect('GET', `/devices/${DEVICE}`)).status, 'disabled');
  await press(page, 'Delete');
  await finish(page, 'Cancel');
  assert.strictEqual(await statusOf(`/devices/${DEVICE}`), 200);
  await press(page, 'Delete');
  await finish(page, 'Delete');
  assert.strictEqual(await statusOf(`/devices/${DEVICE}`), 404);
}

/** The offsets of the messages that the consumer group reads next. */
const consume = async (/** @type {number} */ count) =>
  (await fleetline('stream', 'consume', '--group', GROUP, '--json', '--max', String(count)))
    .trim()
    .split('\n')
    .map((line) => JSON.parse(line).offset);

/**
 * Sends a device-to-cloud message over HTTPS.
 * @param {string} device
 * @param {string} key
 * @param {object} body
 */
async function send(device, key, body) {
  const { hostName } = (await runner('info')).hub;
  const expiry = Math.floor(Date.now() / 1000) + 3600;
  const token = await runner('token', { resource: `${hostName}/devices/${device}`, key, expiry });
  await expect('POST', `/devices/${device}/messages/events`, { body, policy: null, token });
}

/**
 * The device sends messages, the page shows them, and a consumer group reads some of them twice.
 * @param {Page} page
 * @param {string} key
 */
async function resetGroup(page, key) {
  for (let number = 0; number < RECORDS; number += 1) await send(DEVICE, key, { number });
  await go(page, 'records');
  // The page shows the exact text, and the runner sends JSON with spaces.
  assert.match(await page.locator('.record-row summary').first().textContent(), /admin-device\{"number": 11\}/);
  assert.strictEqual((await consume(RECORDS)).at(-1), RECORDS - 1);
  await go(page, `groups/${GROUP}`);
  const partition = await row(page, String(RECORDS)).locator('td').first().textContent();
  await press(page, 'Reset offsets');
  await field(page, 'Move to').selectOption('offset');
  await field(page, 'Offset').fill('9');
  await field(page, 'Partitions').selectOption(partition);
  await finish(page, 'Reset offsets');
  assert.deepStrictEqual(await consume(3), [9, 10, 11]);
}

/**
 * @param {string} password
 * @returns {Promise<any>} The client, or the reason code of the refusal.
 */
const connect = (password) =>
  within(
    'CONNACK',
    new Promise((resolve) => {
      const options = { clientId: 'site/7', username: CLIENT, password, clean: false, reconnectPeriod: 0 };
      const client = mqtt.connect('mqtts://localhost:8883', options);
      client.on('connect', () => resolve(client));
      client.on('error', (/** @type {any} */ error) => resolve(error.code));
    }),
  );

/** @param {Page} page */
async function manageMqtt(page) {
  await go(page, 'mqtt-clients');
  await press(page, 'Add client');
  await field(page, 'User name').fill(CLIENT);
  await field(page, 'subscribe').fill('site/#');
  await finish(page, 'Add');
  // The page has made sure that the name was free.
  assert.match(page.problems.shift(), /^404 GET .*\/hub\/mqtt\/clients\/admin-client\?/);
  const password = await page.locator('.secret').textContent();
  await finish(page, 'Done');
  await page.getByRole('link', { name: CLIENT }).click();
  await press(page, 'Edit');
  await field(page, 'denySubscribe').fill('site/secret');
  await finish(page, 'Save');
  const stored = await expect('GET', `/hub/mqtt/clients/${CLIENT}`);
  assert.deepStrictEqual([stored.subscribe, stored.denySubscribe], [['site/#'], ['site/secret']]);

  // Another administrator adds a deny rule while the form is open.
  await press(page, 'Edit');
  await expect('PATCH', `/hub/mqtt/clients/${CLIENT}`, { body: { denyPublish: ['site/lock'] } });
  await press(page, 'Save');
  await page.getByText('The client has changed since you opened it').waitFor();
  assert.match(page.problems.shift(), /^412 PATCH /);
  await finish(page, 'Cancel');
  await page.getByText('site/lock', { exact: true }).waitFor();
  assert.deepStrictEqual((await expect('GET', `/hub/mqtt/clients/${CLIENT}`)).denyPublish, ['site/lock']);

  assert.strictEqual(typeof (await connect('wrong')), 'number');
  const client = await connect(password);
  await within('subscribe', new Promise((resolve) => client.subscribe('site/+/state', { qos: 1 }, resolve)));
  const closed = new Promise((resolve) => client.on('close', resolve));
  const sessions = () => expect('GET', '/hub/mqtt/sessions');
  await until('the subscription is stored', async () => (await sessions())[0]?.subscriptions.length === 1);
  await press(page, 'Refresh');
  await page.getByRole('region', { name: 'Last refusal' }).locator('.problem').waitFor();
  await page.getByRole('link', { name: 'site/7' }).click();
  await page.getByRole('table', { name: 'Subscriptions' }).getByText('site/+/state').waitFor();
  await press(page, 'Disconnect');
  await finish(page, 'Disconnect');
  await within('the disconnect', closed);
  assert.strictEqual((await sessions()).length, 1);
  await press(page, 'Delete session');
  await finish(page, 'Delete session');
  assert.deepStrictEqual(await sessions(), []);
  await go(page, `mqtt-clients/${CLIENT}`);
  await press(page, 'Delete');
  await finish(page, 'Delete');
  assert.strictEqual(await statusOf(`/hub/mqtt/clients/${CLIENT}`), 404);
}

/** @param {Page} page */
async function changeSettings(page) {
  // The generated form of each setting returns the stored value as it is.
  for (const name of Object.keys(await expect('GET', '/hub/settings-schema'))) {
    await go(page, `settings/${name}`);
    await press(page.getByRole('form', { name, exact: true }), 'Save');
    await page.getByText('Nothing has changed.').waitFor();
    await picture(page, `console-setting-${name}`);
  }
  await go(page, 'settings/access');
  await field(page, 'hostNames').fill('not a host');
  await press(page, 'Save');
  await press(page, 'Apply');
  assert.match(await page.locator('dialog .problem').textContent(), /^hostNames/);
  assert.match(page.problems.shift(), /^400 PUT .*\/hub\/settings\/access\?/);
  await go(page, 'settings/limits');
  await field(page.getByRole('group', { name: 'device', exact: true }), 'messages').fill('250');
  await press(page, 'Save');
  await finish(page, 'Apply');
  assert.strictEqual((await expect('GET', '/hub/settings/limits')).device.messages, 250);
}

/**
 * @param {Page} page
 * @param {string} name
 * @param {string[]} rights
 * @param {Record<string, string>} lists
 * @returns {Promise<string>} The policy's connection string.
 */
async function addPolicy(page, name, rights, lists) {
  await go(page, 'policies');
  await press(page, 'Add policy');
  await field(page, 'Name').fill(name);
  for (const right of rights) await field(page, right).check();
  for (const [list, lines] of Object.entries(lists)) await field(page, list).fill(lines);
  await finish(page, 'Add');
  const connectionString = await page.locator('.secret').first().textContent();
  await finish(page, 'Done');
  assert(connectionString.endsWith(`=${(await expect('GET', '/hub/settings/policies'))[name].primaryKey}`));
  return connectionString;
}

/**
 * @param {any} browser
 * @param {string} address
 * @param {string} connectionString
 * @returns {Promise<Page>}
 */
async function signedIn(browser, address, connectionString) {
  const page = await opened(browser, address.split('#')[0]);
  await page.locator('#connection-string').fill(connectionString);
  await press(page, 'Sign in');
  return page;
}

/** @param {Page} page */
async function readerChangesNothing(page) {
  await page.locator('.pill.live').waitFor();
  assert.strictEqual(await page.locator('.nav-item', { hasText: /Policies|Settings|Audit log|MQTT/ }).count(), 0);
  const changes = page.getByRole('button', { name: /^(Add device|Edit|Disable|Delete|Reset offsets|Connection string)$/ });
  for (const [path, sign] of [['devices', 'tbody tr'], [`devices/${DEVICE}`, '.facts'], [`groups/${GROUP}`, '.facts'], ['policies', '.empty']]) {
    await go(page, path);
    await page.locator(sign).first().waitFor();
    assert.strictEqual(await changes.count(), 0, path);
  }
  assert.deepStrictEqual(page.problems, []);

  // The requests that the hidden buttons would make, with the reader's own session.
  const key = randomBytes(32).toString('base64');
  const requests = [
    ['PUT', 'devices/another', { deviceId: 'another' }],
    ['DELETE', `devices/${DEVICE}`],
    ['PATCH', `twins/${DEVICE}`, { tags: { site: 'south' } }],
    ['PUT', `hub/mqtt/clients/${CLIENT}`, { password: key, publish: [], subscribe: [] }],
    ['DELETE', 'hub/mqtt/sessions/any'],
    ['GET', 'hub/settings/policies'],
    ['PUT', 'hub/settings/limits', {}],
    ['GET', 'hub/audit'],
  ];
  const statuses = await page.evaluate(`(async () => {
    const [api, hub] = await Promise.all(['api', 'hub'].map((name) => import(new URL('js/' + name + '.js', document.baseURI).href)));
    const status = (request) => request.then(() => 200, (error) => error.status);
    const found = [await status(api.patch('groups/${GROUP}/offsets', { to: 'earliest' })), await status(api.remove('groups/${GROUP}'))];
    for (const [method, path, body] of ${JSON.stringify(requests)}) found.push(await status(hub.call(method, path, body, { 'if-match': '*' })));
    return found;
  })()`);
  assert.deepStrictEqual(statuses, [403, 403, ...requests.map(() => 401)]);
  assert.strictEqual((await expect('GET', `/twins/${DEVICE}`)).tags.site, 'north');
  assert.match(await fleetline('stream', 'groups'), new RegExp(GROUP));
  await page.context().close();
}

/** @param {Page} page */
async function inspectConfigurations(page) {
  for (const [priority, id] of ['quiet', 'loud'].entries()) {
    const content = { deviceContent: { 'properties.desired.volume': id } };
    await expect('PUT', `/configurations/${id}`, { body: { priority, content, targetCondition: `deviceId = '${DEVICE}'` } });
  }
  await go(page, 'configurations');
  await field(page, 'Device or module').fill(DEVICE);
  await field(page, 'Device or module').press('Enter');
  await row(page, '"quiet"').getByText('replaced by loud').waitFor();
  for (const id of ['quiet', 'loud']) {
    await go(page, `configurations/${id}`);
    await row(page, `"${id}"`).waitFor();
    await press(page, 'Delete');
    await finish(page, 'Delete');
    await page.getByText('Values of a twin').waitFor();
    assert.strictEqual(await statusOf(`/configurations/${id}`), 404);
  }
}

/** @param {Page} page */
async function inspectCluster(page) {
  await go(page, 'nodes');
  await page.getByText(/^\d+ % of \d+ CPUs?$/).waitFor();
  await row(page, `port ${(await runner('info')).ports[0].mqtt}`).waitFor();
  await go(page, 'audit');
  await field(page, 'Outcome').selectOption('done');
  await field(page, 'Object').fill(DEVICE);
  await press(page, 'Search');
  await row(page, 'delete device').getByText('policy iothubowner').waitFor();
  await field(page, 'Outcome').selectOption('refused');
  await field(page, 'Object').fill('');
  await field(page, 'Caller').fill(READER);
  await press(page, 'Search');
  await row(page, GROUP).first().waitFor();
}

test(
  'browser.console.administration',
  () =>
    withBrowser(async (browser) => {
      const address = (await runner('console')).split('\n')[0];
      const page = await opened(browser, address);
      await page.locator('.pill.live').waitFor();
      await resetGroup(page, await addDevice(page));
      await inspectConfigurations(page);
      await manageMqtt(page);
      await changeSettings(page);
      // The permissions of the role `reader`.
      const actions = 'twins/read\nstatistics/read\nevents/read\nfunctions/read';
      const reader = await addPolicy(page, READER, ['registryRead', 'serviceConnect'], { actions });
      await readerChangesNothing(await signedIn(browser, address, reader));
      await press(row(page, READER), 'Delete');
      await finish(page, 'Delete');
      await page.getByText(`policy ${READER} loses on the whole hub`).waitFor();
      await finish(page, 'Done');
      assert(!(READER in (await expect('GET', '/hub/settings/policies'))));
      await go(page, `groups/${GROUP}`);
      await press(page, 'Delete');
      await finish(page, 'Delete');
      assert.doesNotMatch(await fleetline('stream', 'groups'), new RegExp(GROUP));
      await removeDevice(page);
      await inspectCluster(page);
      await done(page);
    }),
  // A hub of its own, because the case changes settings and counts records.
  'tiers/console-admin',
);

/**
 * Empties the only list of a policy, which the hub refuses. Then it writes `*` for all devices.
 * @param {Page} page
 * @param {string} list The policy has the name of its list.
 */
async function emptyList(page, list) {
  const stored = async () => (await expect('GET', '/hub/settings/policies'))[list];
  await addPolicy(page, list, ['serviceConnect'], { [list]: 'north-*' });
  await press(row(page, `only the ${list} north-*`), 'Edit');
  await field(page, list).fill('');
  await press(page, 'Save');
  await page.getByRole('alert').getByText(`${list}.${list}`).waitFor();
  await picture(page, `console-empty-${list}`);
  assert.match(page.problems.shift(), /^400 PUT .*\/hub\/settings\/policies\?/);
  assert.deepStrictEqual((await stored())[list], ['north-*']);
  await field(page, 'devices').fill('*');
  await press(page, 'Save');
  await page.getByRole('region', { name: 'Changes of access' }).getByText(`policy ${list} gains on the whole hub`).waitFor();
  await picture(page, `console-widened-${list}`);
  await finish(page, 'Done');
  assert.deepStrictEqual((await stored()).devices, ['*']);
}

/** @param {Page} page */
async function auditorFindsTheGains(page) {
  await field(page, 'Object').fill('policy streams gains on the whole hub');
  await field(page, 'Outcome').selectOption('done');
  await page.getByText('1 entry', { exact: true }).waitFor();
  await row(page, 'policy admin').getByText('policies.streams.streams').waitFor();
  await picture(page, 'console-auditor');
  assert.deepStrictEqual(await page.locator('.nav-item .name').allTextContents(), ['Audit log', 'Permissions', 'About']);
  await go(page, 'permissions');
  await row(page, 'policy auditor').waitFor();
  await picture(page, 'console-permissions');
  await page.getByRole('link', { name: 'policy streams' }).click();
  await page.getByText('Read twins', { exact: true }).waitFor();
  await picture(page, 'console-permissions-of');
  await go(page, 'about');
  await page.getByRole('region', { name: 'Your permissions from the policy auditor' }).getByText('Read the audit log').waitFor();
  await picture(page, 'console-auditor-about');
  await done(page);
}

/**
 * @param {string} name
 * @param {string[]} rights
 * @param {string} action
 * @returns {Promise<string>} The new policy's connection string.
 */
async function policyByCli(name, rights, action) {
  await fleetline('hub', 'settings', 'set', 'policies', `${name}=${JSON.stringify({ rights, actions: [action] })}`);
  return `HostName=localhost;SharedAccessKeyName=${name};SharedAccessKey=${(await expect('GET', '/hub/settings/policies'))[name].primaryKey}`;
}

/**
 * A session with only `functions/read` lands on the functions. The REST API gives it the same cards as the console's own route.
 * @param {Page} admin
 * @param {Page} developer
 */
async function compareFunctions(admin, developer) {
  await developer.getByText('No functions yet').waitFor();
  await runner('deploy', { folder: join(__dirname, '../functions/apps/node_v3'), app: 'shown', settings: { DEVICES: 'none', REALTIME_HUB: 'shown' } });
  await go(admin, 'functions');
  // Only the administrator has the button that restarts an app.
  const headers = (/** @type {Page} */ page) => page.locator('.function > header > :not(button)').allTextContents();
  await developer.locator('.function > header', { hasText: /^hello.*running$/ }).waitFor();
  await until('both see the same functions', async () => isDeepStrictEqual(await headers(developer), await headers(admin)));
  await done(developer);
}

test(
  'browser.console.access',
  () =>
    withBrowser(async (browser) => {
      const address = (await runner('console')).split('\n')[0];
      // Each change of the policies ends the live feed, whose reconnection the next change could refuse. So this user has no feed.
      const rights = ['registryWrite', 'serviceConnect', 'manage'];
      const page = await signedIn(browser, address, await policyByCli('admin', rights, '!events/read'));
      await page.locator('.pill.polling').waitFor();
      await emptyList(page, 'devices');
      await emptyList(page, 'streams');
      await auditorFindsTheGains(await signedIn(browser, address, await addPolicy(page, 'auditor', [], { actions: 'audit/read' })));
      await compareFunctions(page, await signedIn(browser, address, await policyByCli('developer', rights, 'functions/read')));
      await done(page);
    }),
  'tiers/console-access',
);

test(
  'browser.console.next_user',
  () =>
    withBrowser(async (browser) => {
      const own = await newDevice('own');
      const other = await newDevice('other');
      const policy = { rights: ['serviceConnect'], devices: [own.deviceId] };
      await fleetline('hub', 'settings', 'set', 'policies', `limited=${JSON.stringify(policy)}`);
      const { primaryKey } = (await expect('GET', '/hub/settings/policies')).limited;
      const page = await opened(browser, (await runner('console')).split('\n')[0]);
      await page.locator('.pill.live').waitFor();
      await until('the owner sees a record of the other device', async () => {
        await send(other.deviceId, other.authentication.symmetricKey.primaryKey, { secret: 1 });
        return (await page.locator('.record', { hasText: other.deviceId }).count()) > 0;
      });
      await go(page, 'about');
      await press(page, 'Sign out');
      await page.locator('#connection-string').fill(`SharedAccessKeyName=limited;SharedAccessKey=${primaryKey}`);
      await press(page, 'Sign in');
      await page.getByRole('link', { name: 'Overview' }).click();
      await page.getByText('No device is in trouble').waitFor();
      assert.doesNotMatch(await page.locator('body').textContent(), new RegExp(`${other.deviceId}|registered|Health`));
      await go(page, 'devices');
      await row(page, own.deviceId).waitFor();

      // The open page follows a change of the policy.
      await fleetline('hub', 'settings', 'set', 'policies', `limited.devices=${other.deviceId}`);
      await row(page, other.deviceId).waitFor();
      assert.strictEqual(await row(page, own.deviceId).count(), 0);
      await done(page);
    }),
  'tiers/console-next-user',
);

test(
  'browser.console.cluster',
  () =>
    withBrowser(async (browser) => {
      const page = await opened(browser, (await runner('console')).split('\n')[0]);
      await page.locator('.pill.live').waitFor();
      await go(page, 'nodes');
      await page.getByText(/^\d+ % of \d+ CPUs?$/).nth(2).waitFor();
      // The records lie in partitions with different leaders.
      const sent = [];
      for (let number = 0; number < RECORDS; number += 1) {
        const { deviceId, authentication } = await newDevice('spread');
        await send(deviceId, authentication.symmetricKey.primaryKey, { number });
        sent.push(deviceId);
      }
      await go(page, 'records?q=number');
      await page.getByText(`${RECORDS} records`, { exact: true }).waitFor();
      assert.deepStrictEqual((await page.locator('.record-row summary b').allTextContents()).sort(), sent.sort());
      // The stream has a lifecycle event and a message of each device. Partitions are read in any order, so read them all.
      const stored = 2 * RECORDS;
      const firstRead = (await consume(stored)).sort();
      await go(page, `groups/${GROUP}`);
      await press(page, 'Reset offsets');
      await finish(page, 'Reset offsets');
      assert.deepStrictEqual((await consume(stored)).sort(), firstRead);
      await done(page);
    }),
  'tiers-cluster/console-admin',
);

main();
