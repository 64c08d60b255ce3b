// A node restarts and serves devices while a binding's storage account, a linked hub and a SignalR upstream fail, and its
// health names each of them (P44). `jepsen/local-cluster` does the same for the services that need no worker or client.
'use strict';

const { once } = require('node:events');
const fs = require('node:fs');
const http = require('node:http');
const https = require('node:https');
const path = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const { WAIT_MS, assert, expect, hub, main, newDevice, runner, test, until } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { Service } = require('../node/kit_realtime');
const { change } = require('../realtime/kit_upstream');
const { sendJson } = require('./kit_apps');

const LINKED_HUB = 'west.example';
const KEY = Buffer.alloc(32, 'k').toString('base64');
const RESPONSE = 'text-of-the-response';

/** Starts an HTTP and an HTTPS server. They refuse every request, until `fail` chooses another failure. */
async function startServers() {
  let hangs = false;
  /** @type {http.RequestListener} */
  const refuse = (request, response) => {
    request.resume();
    if (!hangs) response.writeHead(403).end(RESPONSE);
  };
  const pem = fs.readFileSync(path.join((await runner('info')).contexts[0], '../certs/node.pem'));
  const servers = [http.createServer(refuse), https.createServer({ key: pem, cert: pem }, refuse)];
  await Promise.all(servers.map((server) => once(server.listen(0, '127.0.0.1'), 'listening')));
  const [plainPort, tlsPort] = servers.map((server) => /** @type {import('node:net').AddressInfo} */ (server.address()).port);
  const stop = () => servers.forEach((server) => server.close().closeAllConnections());
  /** @param {string} failure */
  const fail = (failure) => {
    hangs = failure === 'hanging';
    if (failure === 'unreachable') stop();
  };
  return { url: `http://127.0.0.1:${plainPort}`, tlsPort, fail, stop };
}

/**
 * @param {string} app
 * @param {string} url
 */
function deployBindings(app, url) {
  const endpoints = ['Blob', 'Queue', 'Table'].map((service) => `${service}Endpoint=${url}/account`).join(';');
  const settings = {
    AzureWebJobsStorage: `AccountName=account;AccountKey=${KEY};${endpoints}`,
    Cosmos: `AccountEndpoint=${url}/;AccountKey=${KEY}`,
    TopicUri: `${url}/api/events`,
    TopicKey: KEY,
  };
  return runner('deploy', { folder: path.join(__dirname, 'apps/node_bindings'), app, settings });
}

/**
 * Links a hub, and enrolls a device for it. Returns a function that sends the device's registration.
 * @param {string} registrationId
 * @param {number} port
 */
async function enrollAtLinkedHub(registrationId, port) {
  const fields = [
    `host=${LINKED_HUB}`,
    `connectionString=HostName=localhost:${port};SharedAccessKeyName=owner;SharedAccessKey=${KEY}`,
    `authority=@${hub().authority}`,
  ];
  await runner('fleetline', { arguments: ['hub', 'settings', 'set', 'linked-hubs', ...fields.map((field) => `hubs.west.${field}`)] });
  const body = { attestation: { type: 'symmetricKey' }, iotHubs: [LINKED_HUB] };
  const key = (await expect('PUT', `/enrollments/${registrationId}`, { body })).attestation.symmetricKey.primaryKey;
  const resource = `${(await expect('GET', '/hub/provisioning')).scopes[0]}/registrations/${registrationId}`;
  const token = await runner('token', { resource, key, expiry: Math.floor(Date.now() / 1000) + 3600, policy: 'registration' });
  const request = {
    method: 'PUT',
    headers: { Authorization: token, 'Content-Type': 'application/json' },
    body: JSON.stringify({ registrationId }),
  };
  return async () => (await fetch(`https://localhost/${resource}/register?api-version=2021-06-01`, request)).text();
}

/** @param {string} failure */
async function restartWith(failure) {
  const servers = await startServers();
  await deployBindings(failure, servers.url);
  const register = await enrollAtLinkedHub(failure, servers.tlsPort);
  await change('upstreams', () => [{ UrlTemplate: `${servers.url}/{event}`, HubPattern: failure }]);
  const identity = await newDevice('outside');

  await runner('kill');
  servers.fail(failure);
  await runner('start');

  const device = await opened(identity);
  const realtime = await Service.of();
  const health = `http://127.0.0.1:${(await runner('info')).ports[0].ops}/health`;
  const connect = async () => (await realtime.client(failure)).connection.stop();
  // Each service's health issue, a part of its subject, and an action that needs the service.
  let missing = [
    { id: 'binding-failing', subject: `${failure}/Archive`, use: () => sendJson(device, { rows: [{ RowKey: 'a' }] }) },
    { id: 'provisioning-failing', subject: LINKED_HUB, use: register },
    { id: 'signalr-upstream-failing', subject: failure, use: () => connect().catch(console.log) },
  ];
  const areAllReported = async () => {
    await Promise.all(missing.map(({ use }) => use()));
    await sleep(2000);
    const text = await (await fetch(health)).text();
    /** @type {{id: string, subject: string}[]} */
    const issues = JSON.parse(text);
    assert(!text.includes(RESPONSE), text);
    missing = missing.filter(({ id, subject }) => !issues.some((issue) => issue.id === id && issue.subject.includes(subject)));
    console.log('not reported yet:', ...missing.map(({ id }) => id));
    return missing.length === 0;
  };
  try {
    // A binding's request hangs for a minute.
    await until('each service is reported', areAllReported, 5 * WAIT_MS);
    await sendJson(device, {});
  } finally {
    servers.stop();
    await runner('functions', { arguments: ['delete', failure, '--yes'] });
  }
}

for (const failure of ['unreachable', 'hanging', 'refusing']) {
  test(`functions.outside.${failure}`, () => restartWith(failure), 'tiers/outside');
}

main();
