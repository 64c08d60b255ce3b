// Named streams with the idempotent producer of `@azure/event-hubs`, and with `@azure/eventgrid`.
'use strict';

const { randomUUID } = require('node:crypto');
const { EventHubBufferedProducerClient, earliestEventPosition } = require('@azure/event-hubs');
const grid = require('@azure/eventgrid');
const { assert, expect, main, test, until, within } = require('./kit');
const { clientOf, connectionString, parts, reading } = require('./kit_events');

/// Runs `use` with the name of a new stream that has one partition.
async function withStream(use) {
  const name = `stream-${randomUUID().slice(0, 8)}`;
  const path = `/hub/streams/${name}`;
  await expect('PUT', path, { body: { partitions: 1 } });
  await until('the partition has a leader', async () => (await expect('GET', path)).partitionDetails[0].leader);
  await use(name);
  await expect('DELETE', path);
}

async function bodies(name, count) {
  const { events, close } = reading(clientOf({}, { name }), () => true, { startPosition: earliestEventPosition }, '0');
  const found = [];
  while (found.length < count) found.push((await events.next(`event ${found.length + 1} of ${count}`)).body);
  await close();
  return found;
}

async function idempotentProducer(name) {
  const errors = [];
  const producer = new EventHubBufferedProducerClient(connectionString(), name, {
    enableIdempotentRetries: true,
    onSendEventsErrorHandler: async ({ error }) => errors.push(error),
  });
  for (const batch of [['one', 'two'], ['three']]) {
    const events = batch.map((body) => ({ body }));
    await within('enqueue', producer.enqueueEvents(events, { partitionId: '0' }));
    await within('flush', producer.flush());
  }
  await within('close', producer.close());
  assert.deepStrictEqual(errors, []);
  assert.deepStrictEqual(await bodies(name, 3), ['one', 'two', 'three']);
}

async function eventGrid(name) {
  const endpoint = `https://localhost/streams/${name}/api/events`;
  const key = new grid.AzureKeyCredential(parts().SharedAccessKey);
  const event = { subject: 'pump', eventType: 'Overheated', dataVersion: '1', data: { n: 1 } };
  await within('send with a key', new grid.EventGridPublisherClient(endpoint, 'EventGrid', key).send([event]));
  const signature = await grid.generateSharedAccessSignature(endpoint, key, new Date(Date.now() + 3600_000));
  const publisher = new grid.EventGridPublisherClient(endpoint, 'CloudEvent', new grid.AzureSASCredential(signature));
  await within('send with a signature', publisher.send([{ source: '/plant', type: 'Repaired', data: { n: 2 } }]));
  const [first, second] = await bodies(name, 2);
  assert.deepStrictEqual([first.eventType, first.data], ['Overheated', { n: 1 }]);
  assert.deepStrictEqual([second.type, second.data], ['Repaired', { n: 2 }]);
}

test('events.streams.node.idempotent', () => withStream(idempotentProducer), 'lone');
test('events.streams.node.event_grid', () => withStream(eventGrid), 'lone');

main();
