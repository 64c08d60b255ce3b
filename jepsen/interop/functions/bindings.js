// The bindings for storage, Cosmos DB and Event Grid. The apps of all languages have the same functions, so they share
// their checks. A case runs several checks, because Azurite takes long to start.
'use strict';

const path = require('node:path');
const { assert, main, newDevice, runner, test, until } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { Service } = require('../node/kit_realtime');
const { deadLetters, sendJson } = require('./kit_apps');
const { HOME, azurite, cosmosDb, gridTopic } = require('./kit_storage');

/** @typedef {Awaited<ReturnType<typeof start>>} Stage */

/** @param {...string} words */
const functions = (...words) => runner('functions', { arguments: words });

/**
 * Starts the services and deploys an app. Python uses a shared access signature, and queue messages without Base64.
 * @param {string} language
 */
async function start(language) {
  const [storage, cosmos, topic] = await Promise.all([azurite(), cosmosDb(), gridTopic()]);
  const app = `bindings-${language}`;
  const settings = {
    AzureWebJobsStorage: language === 'python' ? storage.withSignature : storage.withKey,
    Cosmos: cosmos.connectionString,
    TopicUri: `${topic.url}/api/events`,
    TopicKey: topic.key,
    'AzureWebJobs.Grid.EventTypes': 'Microsoft.Devices.DeviceTelemetry',
  };
  let folder = path.join(__dirname, `apps/${language}_bindings`);
  if (language === 'dotnet') {
    folder = path.join(HOME, 'dotnet/built/published/functions');
    await runner('fleetline', { arguments: ['stream', 'create', 'alerts'] });
  }
  await runner('deploy', { folder, app, settings });
  const base = `${(await Service.of()).base}/apps/${app}/api`;
  const identity = await newDevice('bindings');
  /** @param {string} text */
  const encoded = (text) => (language === 'python' ? text : Buffer.from(text).toString('base64'));
  return {
    app,
    storage,
    cosmos,
    topic,
    encoded,
    deviceId: identity.deviceId,
    device: await opened(identity),
    /** @type {(route: string, query?: Record<string, string>) => Promise<Response>} */
    get: (route, query = {}) => fetch(`${base}/${route}?${new URLSearchParams(query)}`),
    /** @type {(route: string, body: unknown) => Promise<number>} */
    post: async (route, body) =>
      (await fetch(`${base}/${route}`, { method: 'POST', body: JSON.stringify(body) })).status,
    /** @type {(name: string, text: string) => Promise<void>} */
    enqueue: async (name, text) => {
      const queue = storage.queues.getQueueClient(name);
      await queue.createIfNotExists();
      await queue.sendMessage(encoded(text));
    },
  };
}

/**
 * Waits until a listing has this many items. Its table or container may not exist yet.
 * @param {number} count
 * @param {() => any} list
 */
async function listed(count, list) {
  const items = await until(`${count} items in ${list}`, async () => {
    const found = [];
    try {
      for await (const item of await list()) found.push(item);
    } catch (error) {
      if (error.statusCode !== 404) throw error;
    }
    return found.length >= count && found;
  });
  assert.strictEqual(items.length, count, JSON.stringify(items));
  return items;
}

/**
 * A blob becomes a queue message and then a row. Equal queue messages become separate blobs.
 * @param {Stage} stage
 */
async function checkStorage({ storage, get, enqueue }) {
  const uploads = storage.blobs.getContainerClient('uploads');
  await uploads.create();
  const name = 'ä & b+c.txt';
  for (const [n, content] of ['<first>', 'second'].entries()) {
    await uploads.getBlockBlobClient(name).upload(content, content.length);
    const rows = await listed(n + 1, () => storage.table('jobs').listEntities());
    const row = rows.find((one) => one.Text === `${name}: ${content} (1)`);
    assert(row, JSON.stringify(rows));
    assert.strictEqual(await (await get(`jobs/${row.rowKey}`)).text(), row.Text);
  }
  assert.strictEqual(await (await get(`uploads/${encodeURIComponent(name)}`)).text(), `${name}: second`);

  await enqueue('notes', ' same ');
  await enqueue('notes', ' same ');
  const notes = storage.blobs.getContainerClient('notes');
  for (const blob of await listed(2, () => notes.listBlobsFlat())) {
    assert.strictEqual(String(await notes.getBlobClient(blob.name).downloadToBuffer()), ' same  (1)');
  }
  const queue = storage.queues.getQueueClient('notes');
  await until('the messages are deleted', async () => (await queue.getProperties()).approximateMessagesCount === 0);
}

/** @param {Stage} stage */
async function checkCosmos({ cosmos, get, post }) {
  const site = "Köln's";
  const documents = [{ id: 'a b', site, n: 1 }, { site }, { site }, { id: 'a b', site, n: 2 }];
  assert.strictEqual(await post('save-documents', documents), 200);
  assert.strictEqual(cosmos.documents.size, 3);
  assert.deepStrictEqual(await (await get('document', { id: 'a b', site })).json(), { id: 'a b', site, n: 2 });
  assert.strictEqual(await (await get('document', { id: 'missing', site })).json(), null);
  assert.deepStrictEqual(await (await get('documents', { site })).json(), [...cosmos.documents.values()]);
}

/** @param {Stage} stage */
async function checkGrid({ topic, device, deviceId }) {
  await sendJson(device, { temperature: 21 }, { color: 'red' });
  const event = () => topic.events.find((one) => one.subject === `devices/${deviceId}`);
  const { eventType, data } = await until('an event', event);
  assert.strictEqual(eventType, 'Sample.Seen');
  assert.deepStrictEqual([data.body, data.properties], [{ temperature: 21 }, { color: 'red' }]);
  assert.strictEqual(data.systemProperties['iothub-connection-device-id'], deviceId);
}

/**
 * A row can be repeated but replaces another row only on request, and a request's data can't change a filter or a path.
 * @param {Stage} stage
 */
async function checkRowsAndPaths({ storage, get, post }) {
  const row = { RowKey: "it's ä+1", Owner: "O'Neil", N: 1, Large: 2 ** 40, Share: 0.1 + 0.2, Nested: { a: 1 } };
  const owned = async (/** @type {string} */ owner) => (await get('rows', { owner, n: '1' })).json();
  assert.strictEqual(await post('save-rows', [row, row, { Owner: 'x', N: 1 }, { Owner: 'x', N: 1 }]), 200);
  assert.strictEqual(await post('save-rows', { ...row, N: 2 }), 500);
  assert.strictEqual(await post('save-rows', { Text: 'x'.repeat(70000) }), 500);
  const [stored] = await owned(row.Owner);
  assert.deepStrictEqual(stored, { ...row, Nested: '{"a":1}', PartitionKey: 'p', Timestamp: stored.Timestamp });
  assert.strictEqual(await post('save-rows', { ...row, N: 3, ETag: '*' }), 200);
  assert.strictEqual((await owned(row.Owner))[0].N, 3);
  assert.strictEqual((await owned('x')).length, 2);
  assert.deepStrictEqual(await owned("y' or Owner ne 'y"), []);
  assert.strictEqual((await get('rows', { owner: 'y', n: '1 or N ge 0' })).status, 500);

  const name = 'a/b?c=d#e%2f';
  assert.strictEqual(await post('save-blob?name=../private', [1]), 500);
  assert.strictEqual(await post(`save-blob?name=${encodeURIComponent(name)}`, [1, 2]), 200);
  const [blob] = await listed(1, () => storage.blobs.getContainerClient('files').listBlobsFlat());
  assert.deepStrictEqual([blob.name, blob.properties.contentLength], [`public/${name}`, 5]);
}

/**
 * An outage delays records and shows as a health issue. Only bad data becomes a dead letter.
 * @param {Stage} stage
 */
async function checkFailures({ app, storage, device, deviceId, enqueue, encoded, post }) {
  const health = () => runner('fleetline', { arguments: ['cluster', 'health'] }).catch(String);
  storage.setDown(true);
  await sendJson(device, { rows: [{ RowKey: 'a', N: 1 }] });
  await sendJson(device, { rows: [{ RowKey: 'a', N: 2 }, { RowKey: 'b', N: 3 }] });
  // The body must not choose the partition key `{deviceId}`.
  await sendJson(device, { deviceId: 'other', rows: [{ RowKey: 'c', N: 4 }] });
  assert.strictEqual(await post('save-rows', { N: 1 }), 503);
  await until('the outage is reported', async () => (await health()).includes(`${app}/Archive`));
  storage.setDown(false);
  const rows = await listed(3, () => storage.table('archive').listEntities());
  assert.deepStrictEqual(rows.map((row) => row.N), [1, 3, 4]);
  assert.deepStrictEqual(rows.map((row) => row.partitionKey), [deviceId, deviceId, deviceId]);
  const poison = await deadLetters(`${app}.Archive`, deviceId);
  assert.strictEqual(poison.length, 1);
  assert.match(poison[0].reason, /already has a different row/);
  await until('the issue ends', async () => !(await health()).includes(`${app}/Archive`));

  await enqueue('jobs', 'bad');
  const queue = storage.queues.getQueueClient('jobs-poison');
  const [message] = await listed(1, async () => (await queue.peekMessages()).peekedMessageItems);
  assert.strictEqual(message.messageText, encoded('bad'));
}

/**
 * After a restart, a blob trigger gets the new blob but not the blob of `checkStorage`.
 * @param {Stage} stage
 */
async function checkReceipts({ storage }) {
  await runner('stop');
  await storage.blobs.getContainerClient('uploads').getBlockBlobClient('ö/later').upload('x', 1);
  await runner('start');
  const rows = await listed(3, () => storage.table('jobs').listEntities());
  assert(rows.some((row) => row.Text === 'ö/later: x (1)'), JSON.stringify(rows));
}

/**
 * @param {string} name
 * @param {string} language
 * @param {((stage: Stage) => Promise<void>)[]} checks
 */
function testBindings(name, language, checks) {
  const run = async () => {
    const stage = await start(language);
    try {
      for (const check of checks) await check(stage);
    } finally {
      console.log(await functions('logs', stage.app));
      await stage.device.close();
      await functions('delete', stage.app, '--yes');
      for (const service of [stage.storage, stage.cosmos, stage.topic]) service.stop();
    }
  };
  test(name, run, 'tiers/bindings');
}

const ALL = [checkStorage, checkCosmos, checkGrid];
const LANGUAGE_INDEPENDENT = [checkRowsAndPaths, checkFailures, checkReceipts];
testBindings('functions.bindings.node.storage.cosmos.grid', 'node', [...ALL, ...LANGUAGE_INDEPENDENT]);
testBindings('functions.bindings.python.storage.cosmos.grid', 'python', ALL);
testBindings('dotnet.bindings.storage.grid', 'dotnet', [checkStorage, checkGrid]);

main();
