// The services that bindings use: Azurite with Microsoft's clients, and mocks of Cosmos DB and of an Event Grid topic.
'use strict';

const { spawn } = require('node:child_process');
const crypto = require('node:crypto');
const { once } = require('node:events');
const http = require('node:http');
const { createRequire } = require('node:module');
const net = require('node:net');
const path = require('node:path');
const { text } = require('node:stream/consumers');
const { assert, until } = require('../node/kit');

const HOME = path.resolve(__dirname, '../../../target/interop');
const ACCOUNT = 'plant';
const KEY = crypto.randomBytes(32).toString('base64');
const SERVICES = ['Blob', 'Queue', 'Table'];

/** @typedef {[status: number, body: object, headers?: Record<string, string>]} Answer */

/** @param {net.Server} server */
async function listen(server) {
  await once(server.listen(0, '127.0.0.1'), 'listening');
  return /** @type {net.AddressInfo} */ (server.address()).port;
}

/** @param {(request: http.IncomingMessage, body: any) => Answer} answer */
async function jsonServer(answer) {
  const server = http.createServer(async (request, response) => {
    const [status, body, headers] = answer(request, JSON.parse((await text(request)) || 'null'));
    response.writeHead(status, { connection: 'close', ...headers }).end(JSON.stringify(body));
  });
  return { url: `http://127.0.0.1:${await listen(server)}`, stop: () => server.close() };
}

/** Starts Azurite. The hub reaches it through relays, which `setDown` cuts. */
async function azurite() {
  const flags = ['--inMemoryPersistence', '--disableTelemetry', '--skipApiVersionCheck', '--silent'];
  const probes = SERVICES.map(() => net.createServer());
  const ports = await Promise.all(probes.map(listen));
  let isDown = false;
  const sockets = new Set();
  const relays = ports.map((port) =>
    net.createServer((near) => {
      if (isDown) return void near.destroy();
      const far = net.connect(port, '127.0.0.1');
      near.on('error', () => far.destroy()).pipe(far);
      far.on('error', () => near.destroy()).pipe(near);
      sockets.add(near).add(far);
    }),
  );
  const relayed = await Promise.all(relays.map(listen));
  await Promise.all(probes.map((probe) => once(probe.close(), 'close')));
  flags.push(...SERVICES.flatMap((name, n) => [`--${name.toLowerCase()}Port`, String(ports[n])]));
  const child = spawn('node', [path.join(HOME, 'azurite/node_modules/.bin/azurite'), ...flags], {
    env: { ...process.env, AZURITE_ACCOUNTS: `${ACCOUNT}:${KEY}` },
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  process.on('exit', () => child.kill('SIGKILL'));
  let printed = '';
  child.stdout.on('data', (data) => (printed += data));
  await until('Azurite listens', () => {
    assert.strictEqual(child.exitCode, null, printed);
    return printed.includes('Table service is successfully listening');
  });

  /** @param {number[]} at */
  const endpoints = (at) => SERVICES.map((name, n) => `${name}Endpoint=http://127.0.0.1:${at[n]}/${ACCOUNT}`).join(';');
  const login = `DefaultEndpointsProtocol=http;AccountName=${ACCOUNT};AccountKey=${KEY}`;
  const direct = `${login};${endpoints(ports)}`;
  const load = createRequire(path.join(HOME, 'storage-clients/'));
  const blob = load('@azure/storage-blob');
  const signature = blob.generateAccountSASQueryParameters(
    { services: 'bqt', resourceTypes: 'sco', permissions: 'rwdlacup', expiresOn: new Date('2099-01-01') },
    new blob.StorageSharedKeyCredential(ACCOUNT, KEY),
  );
  /** @param {boolean} down */
  const setDown = (down) => {
    isDown = down;
    for (const socket of sockets) socket.destroy();
  };
  return {
    withKey: `${login};${endpoints(relayed)}`,
    withSignature: `${endpoints(relayed)};SharedAccessSignature=${signature}`,
    blobs: blob.BlobServiceClient.fromConnectionString(direct),
    queues: load('@azure/storage-queue').QueueServiceClient.fromConnectionString(direct),
    /** @param {string} name */
    table: (name) =>
      load('@azure/data-tables').TableClient.fromConnectionString(direct, name, { allowInsecureConnection: true }),
    setDown,
    stop: () => {
      setDown(true);
      for (const relay of relays) relay.close();
      child.kill('SIGKILL');
    },
  };
}

/** A Cosmos DB account with one container. It verifies signatures and partition keys, and throttles the first write. */
async function cosmosDb() {
  const documents = new Map();
  let database;
  let container;
  let hasThrottled = false;
  const server = await jsonServer(({ method, url, headers }, body) => {
    const segments = url.slice(1).split('/').map(decodeURIComponent);
    const isFeed = segments.length % 2 === 1;
    const type = segments.at(isFeed ? -1 : -2);
    const link = (isFeed ? segments.slice(0, -1) : segments).join('/');
    const signed = `${method.toLowerCase()}\n${type}\n${link}\n${String(headers['x-ms-date']).toLowerCase()}\n\n`;
    const signature = crypto.createHmac('sha256', Buffer.from(KEY, 'base64')).update(signed).digest('base64');
    if (headers.authorization !== encodeURIComponent(`type=master&ver=1.0&sig=${signature}`)) return [401, {}];
    if (type === 'dbs') return [201, (database = body)];
    if (segments[1] !== database?.id) return [404, {}];
    if (type === 'colls' && isFeed) return [201, (container = body)];
    if (segments[3] !== container?.id) return [404, {}];
    if (type === 'colls') return [200, container];
    if (type === 'pkranges') return [200, { PartitionKeyRanges: [{ id: '0' }] }];
    if (headers['x-ms-documentdb-isquery']) {
      const [, field, parameter] = /^SELECT \* FROM c WHERE c\.(\w+) = (@\w+)$/.exec(body.query);
      const { value } = body.parameters.find(({ name }) => name === parameter);
      const found = [...documents.values()].filter((one) => one[field] === value);
      const next = Number(headers['x-ms-continuation'] ?? 0) + 1;
      const more = next < found.length ? { 'x-ms-continuation': `${next}` } : {};
      return [200, { Documents: found.slice(next - 1, next) }, more];
    }
    const [key] = JSON.parse(String(headers['x-ms-documentdb-partitionkey']));
    const place = `${key}/${body?.id ?? segments[5]}`;
    if (method === 'GET') return documents.has(place) ? [200, documents.get(place)] : [404, {}];
    if (typeof body.id !== 'string' || body[container.partitionKey.paths[0].slice(1)] !== key) return [400, {}];
    if (documents.has(place) && !headers['x-ms-documentdb-is-upsert']) return [409, {}];
    if (!hasThrottled) {
      hasThrottled = true;
      return [429, {}];
    }
    documents.set(place, body);
    return [201, body];
  });
  return { ...server, documents, connectionString: `AccountEndpoint=${server.url}/;AccountKey=${KEY};` };
}

/** An Event Grid topic that collects its events. */
async function gridTopic() {
  const events = [];
  const server = await jsonServer(({ headers }, body) => {
    if (headers['aeg-sas-key'] !== KEY) return [401, {}];
    events.push(...body);
    return [200, {}];
  });
  return { ...server, events, key: KEY };
}

module.exports = { HOME, azurite, cosmosDb, gridTopic };
