// The Kafka endpoint with `kafkajs`, which has its own implementation of the protocol and uses older versions of it.
'use strict';

const { randomUUID } = require('node:crypto');
const { join } = require('node:path');
const { CompressionTypes, ConfigResourceTypes, Kafka, Partitioners, logLevel } = require('kafkajs');
const { WAIT_MS, assert, expect, hub, main, newDevice, runner, test, until, within } = require('./kit');

const KIND = 'lone/kafka';

function connect(policy) {
  return new Kafka({
    brokers: [`127.0.0.1:${hub().ports.kafka}`],
    ssl: true,
    sasl: { mechanism: 'plain', username: '$ConnectionString', password: hub().connectionStrings[policy] },
    connectionTimeout: WAIT_MS,
    authenticationTimeout: WAIT_MS,
    requestTimeout: WAIT_MS,
    logLevel: logLevel.WARN,
  });
}

/// Creates a named stream, and waits for its leaders.
async function createTopic(topic, partitions) {
  const path = `/hub/streams/${topic}`;
  await expect('PUT', path, { body: { partitions } });
  await until('leaders', async () => (await expect('GET', path)).partitionDetails.every(({ leader }) => leader));
}

/// Starts a member of a group. Its messages are added to the returned array.
async function consume(kafka, groupId, topic) {
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 500 });
  const messages = [];
  await within('connect', consumer.connect());
  await within('subscribe', consumer.subscribe({ topics: [topic], fromBeginning: true }));
  await within('run', consumer.run({ eachMessage: async ({ message }) => void messages.push(message) }));
  return { consumer, messages };
}

test(
  'kafka.node.admin.producer.groups',
  async () => {
    const kafka = connect('iothubowner');
    const [topic, groupId] = [`js-${randomUUID()}`, randomUUID()];
    const admin = kafka.admin();
    await within('connect', admin.connect());
    const created = admin.createTopics({ topics: [{ topic, numPartitions: 1 }], timeout: WAIT_MS });
    assert.strictEqual(await within('createTopics', created), true);

    const producer = kafka.producer({ idempotent: true, createPartitioner: Partitioners.DefaultPartitioner });
    await within('connect', producer.connect());
    const sent = [
      { key: 'a', value: 'first', headers: { unit: 'C' } },
      { key: 'a', value: null },
    ];
    await within('send', producer.send({ topic, messages: sent, compression: CompressionTypes.GZIP }));
    await producer.disconnect();

    const { consumer, messages } = await consume(kafka, groupId, topic);
    await until('the commit', async () => {
      const [{ partitions }] = await admin.fetchOffsets({ groupId, topics: [topic] });
      return partitions[0].offset === '2';
    });
    await consumer.disconnect();
    const found = messages.slice(0, 2).map(({ key, value, headers }) => [key, value, headers.unit].map(String));
    assert.deepStrictEqual(found, [
      ['a', 'first', 'C'],
      ['a', 'null', 'undefined'],
    ]);
    await within('deleteTopics', admin.deleteTopics({ topics: [topic], timeout: WAIT_MS }));
    assert(!(await admin.listTopics()).includes(topic));
    await admin.disconnect();
  },
  KIND,
);

// This client stalls at a gap in the offsets, unless the response starts with the record after the gap.
test(
  'kafka.node.telemetry',
  async () => {
    const { deviceId } = await newDevice('js-kafka');
    const { consumer, messages } = await consume(connect('service'), randomUUID(), hub().hostName.split('.')[0]);
    const bodies = () => messages.filter(({ key }) => String(key) === deviceId).map(({ value }) => String(value));
    for (const count of [1, 2]) {
      await expect('PATCH', `/twins/${deviceId}`, { body: { tags: { count } } });
      await runner('made', { device: deviceId, source: 'twinChangeEvents', count });
      await expect('POST', `/devices/${deviceId}/messages/events`, { body: `message ${count}` });
      await until(`message ${count}`, () => bodies().includes(`message ${count}`));
    }
    assert.deepStrictEqual([...new Set(bodies())], ['message 1', 'message 2']);
    await consumer.disconnect();
  },
  KIND,
);

/// Sends concurrent requests to two partitions after `forget`. Each record must then be stored once.
///
/// If one partition of a request fails, this client reuses the sequence numbers of both. A later record then passes for a duplicate.
async function forgottenProducer(forget) {
  const kafka = connect('iothubowner');
  const topic = `js-${randomUUID()}`;
  await createTopic(topic, 2);
  const producer = kafka.producer({ idempotent: true, createPartitioner: Partitioners.DefaultPartitioner });
  await within('connect', producer.connect());
  const send = async (name, partitions) => {
    const messages = partitions.map((partition) => ({ partition, value: `${name}-${partition}` }));
    await within(`send ${name}`, producer.send({ topic, messages }));
    return messages.map(({ value }) => value);
  };
  await send('before', [0, 1]);
  await forget(topic);
  const acknowledged = await send('first', [0]);
  const concurrent = Array.from({ length: 20 }, (_, number) => send(`concurrent-${number}`, [0, 1]));
  acknowledged.push(...(await Promise.all(concurrent)).flat(), ...(await send('last', [0, 1])));
  await producer.disconnect();

  const { consumer, messages } = await consume(kafka, randomUUID(), topic);
  const values = () => messages.map(({ value }) => String(value)).filter((value) => !value.startsWith('before'));
  await until('the last records', () => values().includes('last-0') && values().includes('last-1'));
  await consumer.disconnect();
  const lost = acknowledged.filter((value) => !values().includes(value));
  assert.deepStrictEqual(lost, [], `acknowledged records are missing: ${lost}`);
  assert.deepStrictEqual(values().sort(), acknowledged.sort());
}

test(
  'kafka.node.forgotten_producer.restore',
  () =>
    forgottenProducer(async () => {
      const place = join((await runner('info')).files, randomUUID());
      await runner('fleetline', { arguments: ['backup', 'create', place] });
      await runner('lose_all', { place });
    }),
  'lone/kafka-restore',
);

test(
  'kafka.node.forgotten_producer.new_topic',
  () =>
    forgottenProducer(async (topic) => {
      await expect('DELETE', `/hub/streams/${topic}`);
      await createTopic(topic, 2);
    }),
  KIND,
);

// Operators empty a topic in this way.
test(
  'kafka.node.purge',
  async () => {
    const kafka = connect('iothubowner');
    const topic = `js-${randomUUID()}`;
    await createTopic(topic, 1);
    const [admin, producer] = [kafka.admin(), kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner })];
    await within('connect', Promise.all([admin.connect(), producer.connect()]));
    const send = (value) => within('send', producer.send({ topic, messages: [{ value }] }));
    const retain = (value) => {
      const resource = { type: ConfigResourceTypes.TOPIC, name: topic, configEntries: [{ name: 'retention.ms', value }] };
      return within('alterConfigs', admin.alterConfigs({ validateOnly: false, resources: [resource] }));
    };
    await send('old');
    await send('newest');
    // A longer retention time leaves the newest batch.
    const start = async () => (await admin.fetchTopicOffsets(topic))[0].low;
    await retain('10500');
    await until('the first record to expire', async () => (await start()) !== '0');
    assert.strictEqual(await start(), '1');
    await retain('1000');
    await until('an empty topic', async () => {
      const [{ low, high }] = await admin.fetchTopicOffsets(topic);
      return low === '2' && high === '2';
    });
    await retain('86400000');
    await send('new');
    const { consumer, messages } = await consume(kafka, randomUUID(), topic);
    await until('the new record', () => messages.length);
    assert.deepStrictEqual([messages[0].offset, String(messages[0].value)], ['2', 'new']);
    await Promise.all([consumer.disconnect(), producer.disconnect(), admin.disconnect()]);
  },
  KIND,
);

main();
