// The Kafka endpoint with `kafkajs`, which has its own implementation of the protocol and uses older versions of it.
'use strict';

const { randomUUID } = require('node:crypto');
const { CompressionTypes, Kafka, Partitioners, logLevel } = require('kafkajs');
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

main();
