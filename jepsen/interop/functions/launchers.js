// What is particular to TypeScript, to Node's model v3 and to Java, and functions that call their own hub. `cases.js` and
// `failures.js` run the triggers and bindings in each language.
'use strict';

const fs = require('node:fs');
const path = require('node:path');
const { Message } = require('azure-iot-device');
const { Inbox, assert, expect, hub, main, newDevice, runner, test, until, within } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { commandsUntil, commonFolder, deployed, heldBatch, sendJson } = require('./kit_apps');

/** @type {(app: {base: string}, route: string, body?: BodyInit) => Promise<Response>} */
const post = (app, route, body) => fetch(`${app.base}/${route}`, { method: 'POST', body });

/** @type {(app: {base: string}, route: string, body?: BodyInit) => Promise<string>} */
const answer = async (app, route, body) => (await post(app, route, body)).text();

/** @type {(app: {name: string}, text: string) => Promise<unknown>} */
const logged = (app, text) =>
  until(`the log has "${text}"`, async () => (await runner('functions', { arguments: ['logs', app.name] })).includes(text));

for (const [language, name] of [
  ['python', 'python_sdk'],
  ['java', 'java'],
]) {
  test(
    `functions.${language}.own_hub`,
    async () => {
      const app = await deployed(name);
      const { deviceId } = await newDevice('own');
      await expect('PATCH', `/twins/${deviceId}`, { body: { tags: { note: 'mine' } }, headers: { 'If-Match': '*' } });
      assert.strictEqual(await answer(app, `note/${deviceId}`), 'mine');
      for (const port of Object.values(hub().ports)) assert.strictEqual(await answer(app, `connect/${port}`), 'connected');
      const [{ ops, peer }] = (await runner('info')).ports;
      for (const port of [ops, peer]) assert.match(await answer(app, `connect/${port}`), /Permission denied.*FLEETLINE_NETWORK/);
    },
    `tiers/${language}`,
  );
}

test(
  'functions.typescript.telemetry.own_hub',
  async () => {
    const app = await deployed('typescript');
    const identity = await newDevice(app.devices);
    const device = await opened(identity);
    const calls = new Inbox();
    device.onDeviceMethod('relay', (request, response) => response.send(200, () => calls.put(request.payload)));
    // The hub holds this call until the device has subscribed to methods.
    const body = { methodName: 'relay', payload: 'ready', connectTimeoutInSeconds: 30 };
    await expect('POST', `/twins/${identity.deviceId}/methods`, { body });
    assert.strictEqual(await calls.next('the first call'), 'ready');
    await sendJson(device, { on: true });
    assert.deepStrictEqual(await calls.next("the function's call"), { on: true });
  },
  'tiers/node_v3',
);

test(
  'functions.typescript.http',
  async () => {
    const rawBody = '{"Level": 3, "id": "not the route"}';
    const response = await post(await deployed('typescript'), 'echo/7?unit=bar', rawBody);
    assert.deepStrictEqual(await response.json(), { id: 7, unit: 'bar', level: 3, body: JSON.parse(rawBody), rawBody });
    assert.match(response.headers.get('content-type'), /^application\/json/);
    assert.match(response.headers.get('set-cookie'), /^seen=yes;.*samesite=lax/i);
  },
  'tiers/node_v3',
);

/// The held batch makes the next two messages arrive together.
test(
  'functions.node_v3.batch_with_plain_text',
  async () => {
    const { open, device, wanted } = await heldBatch(await deployed('node_v3'));
    await within('send', device.sendEvent(new Message('not JSON')));
    await sendJson(device, { command: 'end' });
    open();
    assert.deepStrictEqual(await commandsUntil(device, 'end'), [...wanted, 'end']);
  },
  'tiers/node_v3',
);

/**
 * Deploys an app that has these files and the function.json of an HTTP function `f`. Gives the command's output.
 * @type {(app: string, files: Record<string, string>) => Promise<string>}
 */
function deployFiles(app, files) {
  const folder = commonFolder();
  fs.mkdirSync(path.join(folder, 'f'));
  const bindings = [{ type: 'httpTrigger', direction: 'in', name: 'req' }];
  const all = { 'host.json': '{"version": "2.0"}', 'f/function.json': JSON.stringify({ bindings }), ...files };
  for (const [name, text] of Object.entries(all)) fs.writeFileSync(path.join(folder, name), text);
  return runner('functions', { arguments: ['deploy', folder, '--app', app] });
}

test(
  'functions.node_v3.ambiguous_handler',
  async () => {
    const files = {
      'index.js': 'process.exit(3); // Not a part of the app, so it must not run.',
      'f/index.js': 'module.exports = { first() {}, second() {} };',
    };
    await assert.rejects(deployFiles('interop-ambiguous', files), /entryPoint.*first, second/);
  },
  'tiers/node_v3',
);

/// An app that has moved to model v4 never falls back to the v3 functions that it has left behind.
test(
  'functions.node_v3.left_behind',
  async () => {
    const files = { 'package.json': '{}', 'index.js': "require('./moved');", 'f/index.js': 'module.exports = async () => {};' };
    await assert.rejects(deployFiles('interop-half-moved', files), /Cannot find module '.\/moved'/);
    const moved = "require('@azure/functions').app.get('current', () => ({}));";
    assert.match(await deployFiles('interop-moved', { ...files, 'moved.js': moved }), /current +httpTrigger/);
  },
  'tiers/node_v3',
);

test(
  'functions.java.conversions',
  async () => {
    const app = await deployed('java');
    assert.strictEqual(await answer(app, 'warmer', '{"t": 20.5, "unknown": 1}'), '{"t":21.5}');
    await logged(app, 'warming Reading[temperature=20.5]');
    assert.strictEqual(await answer(app, 'warmer'), '{"t":1.0}');
    assert.strictEqual((await post(app, 'warmer', '{"t": "warm"}')).status, 500);
    await logged(app, `"req" can't be converted to`);
    const texts = await answer(app, 'texts', '[{"a":null,"b":1.50}, "ü", 3]');
    assert.deepStrictEqual(JSON.parse(texts), ['{"a":null,"b":1.50}', 'ü', '3']);
    // Larger than the flow control windows, and not UTF-8.
    const bytes = Buffer.alloc(5 << 20, 0xfe);
    const echoed = await post(app, `bytes?size=${bytes.length}`, bytes);
    assert(bytes.equals(Buffer.from(await echoed.arrayBuffer())), 'the bytes have changed');
  },
  'tiers/java',
);

test(
  'functions.java.limits',
  async () => {
    const app = await deployed('java');
    const [context] = (await runner('info')).contexts;
    assert.match(await answer(app, 'read', 'host.json'), /extensionBundle/);
    assert.match(await answer(app, 'read', path.join(context, 'endpoints')), /AccessDeniedException/);
    assert.strictEqual((await post(app, `bytes?size=${64 << 20}`, 'x')).status, 500);
    await logged(app, 'and the limit is');
    assert((await post(app, `bytes?size=${1600 << 20}`, 'x')).status >= 500, 'more memory than a worker has');
    await logged(app, 'OutOfMemoryError');
    await until('a new worker answers', async () => (await answer(app, 'bytes?size=1', 'x')) === 'x');
  },
  'tiers/java',
);

main();
