// What every Node case uses: naming cases, waiting, and the runner's commands.
//
// A case is `test('name', async () => …, kind)`; a file ends with `main()`. The kinds are in
// `harness/hub.py`. `NODE_EXTRA_CA_CERTS` is set by the runner, so no case speaks of certificates
// of the hub.
'use strict';

const assert = require('node:assert');
const fs = require('node:fs');
const http = require('node:http');
const { json } = require('node:stream/consumers');

// How long an answer may take before the case says that it is missing. A bound for hangs, not a promise: a machine
// that is busy with other things is slow.
const WAIT_MS = 120000;
const cases = new Map();
/**
 * Functions that close the clients of the running case. `harness/warm.js` calls them, so that it can reuse the process.
 * @type {(() => Promise<unknown>)[]}
 */
const closers = [];

function test(name, run, kind = 'single') {
  assert(!cases.has(name), `two cases are named ${name}`);
  cases.set(name, { kind, run });
}

/// Prints an error. Gives the line that tells the runner why a case failed, with all of the error's `evidence`.
function reason(error) {
  console.error(error);
  const text = String((error && error.message) || error)
    .split(/\s+/)
    .join(' ')
    .slice(0, 400);
  const evidence = error?.evidence ? ` | ${error.evidence}`.replace(/\s+/g, ' ') : '';
  return `REASON ${(error && error.name) || 'Error'}: ${text}${evidence}`;
}

function fail(error) {
  console.log(reason(error));
  // SDKs leave sockets and timers behind: the process ends now.
  process.exit(1);
}

/// `--list`, or the name of the case to run. `harness/warm.js` puts nothing in its place.
function main() {
  const name = process.argv[2];
  if (name === '--list') {
    for (const [known, { kind }] of cases) console.log(`${known} ${kind}`);
    return;
  }
  process.on('uncaughtException', fail);
  process.on('unhandledRejection', fail);
  cases
    .get(name)
    .run()
    .then(() => process.exit(0), fail);
}

/// Rejects when `promise` has no end in time.
function within(what, promise, ms = WAIT_MS) {
  let timer;
  const late = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`${what}: no end after ${ms} ms`)), ms);
  });
  return Promise.race([promise, late]).finally(() => clearTimeout(timer));
}

/// Calls `check` until it gives something true, and gives that. It looks less and less often.
async function until(what, check, ms = WAIT_MS) {
  const end = Date.now() + ms;
  for (let pause = 20; ; pause = Math.min(pause * 1.5, 300)) {
    const found = await check();
    if (found) return found;
    if (Date.now() > end) throw new Error(`${what}: not within ${ms} ms`);
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

/// Collects what events bring.
class Inbox {
  constructor() {
    this.items = [];
    this.waiting = [];
    this.put = (item) => {
      const next = this.waiting.shift();
      if (next) next(item);
      else this.items.push(item);
    };
  }

  get empty() {
    return this.items.length === 0;
  }

  next(what, ms = WAIT_MS) {
    if (this.items.length) return Promise.resolve(this.items.shift());
    return within(what, new Promise((resolve) => this.waiting.push(resolve)), ms);
  }
}

/// One command of `harness/control.py`. Not by `fetch`, which gives up when an answer takes five minutes.
async function runner(name, args = {}) {
  const answer = await new Promise((resolve, reject) => {
    http
      .request(`${process.env.INTEROP_CONTROL}/${name}`, { method: 'POST' }, resolve)
      .on('error', reject)
      .end(JSON.stringify(args));
  });
  const body = /** @type {any} */ (await json(answer));
  if (answer.statusCode !== 200) throw new Error(`runner ${name}: ${body}`);
  return body;
}

const hub = () => JSON.parse(fs.readFileSync(process.env.INTEROP_HUB, 'utf8'));
const newDevice = (prefix, body = {}) => runner('device', { prefix, body });

/// A REST request that must succeed. Gives the parsed body.
async function expect(method, path, options = {}) {
  const answer = await runner('rest', { method, path, ...options });
  assert(
    [200, 201, 204].includes(answer.status),
    `${method} ${path}: ${answer.status} ${answer.body.slice(0, 300)}`,
  );
  return answer.body.trim() ? JSON.parse(answer.body) : null;
}

const sendCommand = (device, body, headers = {}) =>
  expect('POST', `/devices/${device}/messages/devicebound`, { body, headers, policy: 'service' });

/// Calls a direct method. Gives status and parsed body of the hub's answer.
async function invoke(device, methodName, payload, { module, connect = 0, response = WAIT_MS / 1000 } = {}) {
  const path = module ? `/twins/${device}/modules/${module}/methods` : `/twins/${device}/methods`;
  const body = { methodName, payload, responseTimeoutInSeconds: response, connectTimeoutInSeconds: connect };
  const answer = await runner('rest', { method: 'POST', path, body, policy: 'service' });
  return { status: answer.status, body: answer.body.trim() ? JSON.parse(answer.body) : null };
}

/// Closes a client of a device. The hub hears of it a moment later: waits for that, too.
async function closed(id, device) {
  await within('close', device.close());
  const state = async () => (await expect('GET', `/devices/${id}`)).connectionState;
  await until('the hub knows that it has left', async () => (await state()) === 'Disconnected');
}

/// Changes desired properties. Gives the new desired version.
async function patchDesired(device, desired, module) {
  const path = module ? `/twins/${device}/modules/${module}` : `/twins/${device}`;
  const body = { properties: { desired } };
  const twin = await expect('PATCH', path, { body, headers: { 'If-Match': '"*"' }, policy: 'service' });
  return twin.properties.desired.$version;
}

/// The stored records of a device, exactly `count` of them.
async function records(device, count) {
  const found = await runner('records', { device, count });
  assert.strictEqual(
    found.length,
    count,
    `stored records of ${device}: ${JSON.stringify(found).slice(0, 300)}`,
  );
  return found;
}

/// Waits until these bodies are stored, in this order, and nothing else. For devices whose connection has ended in
/// between: what they had no acknowledgement for, they send again, and it may be there twice.
const sentAgain = (device, bodies) =>
  until(`${bodies} are stored`, async () => {
    const found = (await runner('records', { device, count: bodies.length })).map((record) => record.body);
    return JSON.stringify([...new Set(found)]) === JSON.stringify(bodies);
  });

const properties = (record) => record.properties;

/// System properties by routed name; the device is kept as the record's key.
function system(record) {
  // Each record has the generation at least: none at all means that the reader hides them.
  assert(Object.keys(record.system).length, '`device monitor --json` shows no system properties');
  return { 'iothub-connection-device-id': record.device, ...record.system };
}

/// Fails unless `promise` is rejected by an error of this name.
async function rejected(what, promise, name) {
  try {
    await within(what, promise);
  } catch (error) {
    assert.strictEqual(error.name, name, `${what}: ${error.name}: ${error.message}`);
    return error;
  }
  throw new Error(`${what}: succeeded, wanted ${name}`);
}

module.exports = {
  Inbox,
  WAIT_MS,
  assert,
  cases,
  closed,
  closers,
  expect,
  hub,
  invoke,
  main,
  newDevice,
  patchDesired,
  properties,
  reason,
  records,
  rejected,
  runner,
  sendCommand,
  sentAgain,
  system,
  test,
  until,
  within,
};
