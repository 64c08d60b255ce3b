// Function apps of the cases: deploying them, their pages, devices that tell them what to do, and what the checker
// says of it. What the apps do with a record is written in `apps/python_v2/function_app.py`.
'use strict';

const fs = require('node:fs');
const os = require('node:os');
const path = require('node:path');
const { Message } = require('azure-iot-device');
const { Inbox, assert, hub: hubContext, newDevice, runner, until, within } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { Service, started } = require('../node/kit_realtime');
const { appEvidence } = require('./kit_evidence');

// What `build_apps.sh` has built.
const BUILT = path.resolve(__dirname, '../../../target/interop/apps');
// A Python function gives text, and the client gets text; Node gives a number. `setup.sh` makes the component.
const APPS = {
  python: { folder: path.join(__dirname, 'apps/python_v2'), devices: 'fpy', sum: '3' },
  node: { folder: path.join(__dirname, 'apps/node_v4'), devices: 'fjs', sum: 3 },
  node_v3: { folder: path.join(__dirname, 'apps/node_v3'), devices: 'fv3', sum: 3 },
  java: { folder: path.join(BUILT, 'java/target/azure-functions/interop'), devices: 'fja', sum: 3 },
  dotnet: { folder: path.join(BUILT, '../dotnet/built/published/functions-hub'), devices: 'fcs', sum: 3 },
  custom: { folder: path.join(BUILT, 'go_handler'), devices: 'fgo', sum: 3 },
  wasm: { folder: path.resolve(__dirname, '../../../target/interop/wasm'), devices: 'fwa' },
};
// Apps that use a service SDK, and have only a few functions.
const SDK_APPS = {
  typescript: { folder: path.join(BUILT, 'typescript'), devices: 'fts' },
  python_sdk: { folder: path.join(BUILT, 'python_sdk'), devices: 'fsd' },
};
// Those with processes of their own, files, and every kind of binding.
const PROCESSES = ['python', 'node', 'node_v3', 'java', 'dotnet', 'custom'];

/// The app of a language, deployed. It is there once for all cases of a hub.
async function deployed(language) {
  const { folder, devices } = APPS[language] ?? SDK_APPS[language];
  const name = `interop-${language.replace('_', '-')}`;
  const hub = `functions${language}`;
  // The Java SDK requires a dot in the host name.
  const SERVICE = hubContext().connectionStrings.iothubowner.replace('localhost', '127.0.0.1');
  const settings = { DEVICES: devices, REALTIME_HUB: hub, SERVICE };
  await runner('deploy', { folder, app: name, settings });
  const service = await Service.of();
  return { name, hub, devices, service, base: `${service.base}/apps/${name}/api` };
}

/// A client of the app's realtime hub, with an inbox for what calls `target`. Apps that can say where to connect do.
function page(app, target, user = 'me') {
  if (app.devices === APPS.wasm.devices) return app.service.client(app.hub, { target, user });
  return started(`${app.base}?user=${user}`, { target });
}

function sendJson(device, body, properties = {}) {
  const message = new Message(JSON.stringify(body));
  message.contentType = 'application/json';
  message.contentEncoding = 'utf-8';
  for (const [name, value] of Object.entries(properties)) message.properties.add(name, value);
  return within('send', device.sendEvent(message));
}

/// A folder that workers may write to, whoever they run as.
function commonFolder() {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), 'interop-'));
  fs.chmodSync(folder, 0o777);
  process.on('exit', () => fs.rmSync(folder, { recursive: true, force: true }));
  return folder;
}

/// The commands of a device until the one with this body, each answered.
async function commandsUntil(device, last) {
  const commands = new Inbox();
  device.on('message', (message) => {
    device.complete(message, () => commands.put(message.data.toString()));
  });
  const found = [];
  while (found.at(-1) !== last) found.push(await commands.next(`command ${last} after ${found}`));
  return found;
}

/// What a device has sent, and how many of its records a function has counted: `docs/contributing/history-format.md`.
class History {
  constructor() {
    this.begun = process.hrtime.bigint();
    this.operations = [];
    this.sendErrors = [];
  }

  now() {
    return Number(process.hrtime.bigint() - this.begun);
  }

  /// Sends a record; without an acknowledgement nobody knows whether it is stored.
  async send(device, body) {
    const number = this.operations.length + 1;
    const operation = { process: number, op: 'send', value: number, invoke: this.now() };
    this.operations.push(operation);
    operation.outcome = await sendJson(device, body).then(
      () => 'ok',
      (error) => {
        this.sendErrors.push(`record ${number}: ${error}`);
        return 'unknown';
      },
    );
    operation.complete = this.now();
  }

  /// Fails unless `read` gives the number of the records of this device, now that its function has seen all.
  async judge(identity, read) {
    const seen = this.now();
    const [{ partition }] = await runner('records', { device: identity.deviceId, count: 1 });
    const processed = { process: 0, op: 'processed', invoke: seen, complete: this.now(), outcome: 'ok' };
    const total = { process: 0, op: 'total', invoke: this.now(), value: await read(), outcome: 'ok' };
    total.complete = this.now();
    const operations = [...this.operations, processed, total].map((one) => ({ ...one, partition, key: 1 }));
    const { functions } = await runner('judge', { operations });
    assert.strictEqual(functions.verdict, 'valid', `${functions.message} (of ${this.operations.length} records)`);
  }
}

/// Twenty records of a device, of which the first holds its batch until `gate` is opened.
async function heldBatch(app) {
  const gate = path.join(commonFolder(), 'gate');
  const identity = await newDevice(app.devices);
  const device = await opened(identity);
  const history = new History();
  const sending = [history.send(device, { gate, command: '0' })];
  for (let n = 1; n < 20; n += 1) sending.push(history.send(device, { command: String(n) }));
  await Promise.all(sending);
  // The process id of the worker that waits there.
  const worker = await until(
    'a worker waits at the gate',
    () => fs.existsSync(`${gate}.pid`) && Number(fs.readFileSync(`${gate}.pid`)),
  ).catch(async (error) => {
    const sends = `failed sends: ${history.sendErrors.length} ${history.sendErrors[0] ?? ''}`;
    error.evidence = `${sends} | ${await appEvidence(app.name, identity.deviceId)}`;
    throw error;
  });
  const wanted = Array.from({ length: 20 }, (_, n) => String(n));
  return { open: () => fs.writeFileSync(gate, ''), identity, device, history, worker, wanted };
}

/**
 * A device's dead letters.
 * @param {string} name `APP.FUNCTION`
 * @param {string} deviceId
 * @returns {Promise<any[]>}
 */
async function deadLetters(name, deviceId) {
  const listed = JSON.parse(await runner('fleetline', { arguments: ['dead-letter', 'list', `function:${name}`, '--json'] }));
  return listed.filter((/** @type {{key: string}} */ letter) => letter.key === deviceId);
}

module.exports = { APPS, History, PROCESSES, commandsUntil, commonFolder, deadLetters, deployed, heldBatch, page, sendJson };
