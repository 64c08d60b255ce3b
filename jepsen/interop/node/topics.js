// Free topics with `mqtt` (MQTT.js), which is what browsers and Node-RED use: over TCP and WebSocket.
'use strict';

const { randomBytes } = require('node:crypto');
const mqtt = /** @type {any} */ (require('mqtt'));
const { Inbox, assert, expect, main, runner, test, until, within } = require('./kit');

/**
 * Gives the hub a client that may do everything, and connects as it.
 * @param {string} url
 * @param {object} options
 */
async function connected(url, options) {
  const username = `js-${randomBytes(4).toString('hex')}`;
  const body = { password: 'a secret', publish: ['#'], subscribe: ['#'] };
  await expect('PUT', `/hub/mqtt/clients/${username}`, { body });
  const client = mqtt.connect(url, { username, password: 'a secret', clientId: username, ...options });
  await within(
    'CONNACK',
    new Promise((resolve, reject) => {
      client.on('connect', resolve);
      client.on('error', reject);
    }),
  );
  return { client, root: username };
}

/**
 * Calls a function of the package that takes a callback.
 * @param {any} client
 * @param {string} name
 * @param {any[]} given
 */
const done = (client, name, ...given) =>
  within(
    name,
    new Promise((resolve, reject) => {
      client[name](...given, (/** @type {any} */ error, /** @type {any} */ result) => (error ? reject(error) : resolve(result)));
    }),
  );

for (const [name, url] of [
  ['mqttjs', 'mqtts://localhost:8883'],
  ['mqttjs_ws', 'wss://localhost/hub/mqtt'],
]) {
  for (const protocolVersion of [4, 5]) {
    test(`topics.${name}.v${protocolVersion}`, async () => {
      const { client, root } = await connected(url, { protocolVersion });
      const inbox = new Inbox();
      client.on('message', (/** @type {string} */ topic, /** @type {Buffer} */ payload, /** @type {any} */ packet) =>
        inbox.put([topic, payload.toString(), packet.qos, packet.retain]),
      );
      await done(client, 'publish', `${root}/state`, 'kept', { qos: 1, retain: true });
      const granted = /** @type {any[]} */ (await done(client, 'subscribe', `${root}/#`, { qos: 2 }));
      assert.deepStrictEqual(
        granted.map((one) => one.qos),
        [2],
      );
      assert.deepStrictEqual(await inbox.next('retained'), [`${root}/state`, 'kept', 1, true]);
      for (const qos of [0, 1, 2]) {
        await done(client, 'publish', `${root}/set`, `with ${qos}`, { qos });
        assert.deepStrictEqual(await inbox.next(`qos ${qos}`), [`${root}/set`, `with ${qos}`, qos, false]);
      }
      await done(client, 'unsubscribe', `${root}/#`);
      await done(client, 'end', false, {});
    });
  }
}

// Its node is killed while messages are on their way in both directions: everything comes, and QoS 2 once.
test(
  'cluster.topics.mqttjs',
  async () => {
    await runner('target', { node: 0 });
    const kept = { clean: false, properties: { sessionExpiryInterval: 600 } };
    const { client, root } = await connected('mqtts://localhost:8883', { protocolVersion: 5, ...kept });
    const sent = /** @type {string[]} */ ([]);
    const come = /** @type {string[]} */ ([]);
    client.on('message', (/** @type {string} */ _topic, /** @type {Buffer} */ payload) => come.push(`${payload}`));
    await done(client, 'subscribe', `${root}/#`, { qos: 2 });
    // After a reconnection the package sends one message at a time, and Nagle's algorithm would delay each by 40 ms.
    client.on('connect', () => client.stream.setNoDelay(true));
    const publish = () => {
      for (let number = 0; number < 200; number += 1) {
        const qos = 1 + (number % 2);
        sent.push(`${qos}:${sent.length}`);
        client.publish(`${root}/${qos}`, sent.at(-1), { qos });
      }
    };
    await runner('target', { node: 1 });
    publish();
    await runner('kill', { node: 0 });
    publish();
    const missing = () => sent.filter((text) => !come.includes(text));
    // The time limit is for each next message: a slow machine may take long for all of them.
    for (let left = missing().length; left > 0; left = missing().length)
      await until(`one more of ${missing()}`, () => missing().length < left);
    const once = (/** @type {string[]} */ texts) => texts.filter((text) => text.startsWith('2:')).sort();
    assert.deepStrictEqual(once(come), once(sent));
    await done(client, 'end', true, {});
    await runner('start', { node: 0 });
  },
  'cluster',
);

main();
