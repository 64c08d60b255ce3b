// Three nodes, one of which dies, under services that speak AMQP: a reader of the stream, a sender of commands who
// waits for feedback.
//
// `azure-iothub` 1.16.6 overflows its stack when a connection breaks with a command on its way: `translateError` of
// `dist/amqp_service_errors.js` makes such an error its own cause, and `getErrorName` of `dist/common-amqp` follows
// causes to their end. So its connection lives on while the leader dies, or breaks when no command is on its way.
// The cases `failover_while_sending` and `majority_lost` replace `getErrorName`, which only formats the SDK's debug output.
'use strict';

const { randomUUID } = require('node:crypto');
const { promisify } = require('node:util');
const { EventHubConsumerClient, earliestEventPosition } = require('@azure/event-hubs');
const { Message } = require('azure-iot-common');
const { Amqp: DeviceAmqp } = require('azure-iot-device-amqp');
const { Amqp, Client } = require('azure-iothub');
const errors = require('azure-iothub/dist/common-amqp/amqp_common_errors');
const { Inbox, assert, hub, main, newDevice, runner, test, until, within } = require('./kit');
const { checkReachable, listen: subscribe, opened } = require('./kit_device');
const { clientOf, connectionString, hubName, reading } = require('./kit_events');

// Bounds for hangs: the slowest SDK waits 30 s before it connects again.
const RECONNECT_MS = 120000;
// The IoT Hub SDKs wait this long for answers that a closed connection can't bring.
const RUNDOWN_MS = 45000;
// By default, the Event Hubs SDK waits this long after an error.
const RETRY_DELAY_MS = 30000;
const { getErrorName } = errors;

/// Runs something while timers of this length never fire. So an SDK that would stall for that long hangs instead.
async function withoutTimer(ms, run) {
  const { setTimeout } = globalThis;
  Object.assign(globalThis, {
    setTimeout: (act, delay, ...rest) => (delay === ms ? undefined : setTimeout(act, delay, ...rest)),
  });
  try {
    await run();
  } finally {
    Object.assign(globalThis, { setTimeout });
  }
}

/// Does something over and over, with a new id each time; keeps the ids that were acknowledged.
function over(act) {
  const done = [];
  let stopped = false;
  const end = (async () => {
    while (!stopped) {
      const id = randomUUID();
      await act(id).then(
        () => done.push(id),
        // Unknown or failed: it may be there or not.
        (error) => console.log(id, error.name, error.message),
      );
      await new Promise((resolve) => setTimeout(resolve, 10));
    }
  })();
  const stop = () => {
    stopped = true;
    return within('the last one', end, RECONNECT_MS);
  };
  return { done, stop };
}

/// Waits until each list has got 20 items more.
async function goOn(what, lists) {
  const counts = () => Object.entries(lists).map(([name, list]) => `${name} ${list.length}`);
  const before = Object.values(lists).map((list) => list.length);
  const grown = () => Object.values(lists).every((list, at) => list.length >= before[at] + 20);
  await until(what, grown, RECONNECT_MS).catch((error) => {
    throw new Error(`${error.message}: ${counts()} after ${before}`);
  });
  console.log(what, ...counts());
}

const missing = (wanted, found) => wanted.filter((id) => !found.includes(id));

/// Waits until all that was acknowledged is found.
const arrived = (what, wanted, found) =>
  until(what, () => !missing(wanted, found).length, RECONNECT_MS).catch((error) => {
    throw new Error(`${error.message}: ${missing(wanted, found).length} of ${wanted.length} are missing`);
  });

/// A new device, the node that leads its partition, and the next one.
async function led(prefix) {
  const identity = await newDevice(prefix);
  const leader = await runner('leader', { device: identity.deviceId });
  return { identity, leader, other: (leader + 1) % (await runner('info')).nodes };
}

// Either the connections break, or everybody is at another node and the hub alone copes.
for (const [name, breaks] of [
  ['failover', true],
  ['leader_dies', false],
])
  test(
    `cluster.events.node.${name}`,
    async () => {
      const { identity, leader, other } = await led('js-eh-failover');
      await runner('target', { node: breaks ? leader : other });
      const device = await opened(identity);
      const client = clientOf({}, { retries: 100, delay: 500 });
      const reader = reading(client, identity.deviceId, { startPosition: earliestEventPosition });
      const [numbers, read] = [[], []];
      reader.events.put = (event) => {
        numbers.push(event.sequenceNumber);
        read.push(event.body);
      };
      const sent = over((id) => device.sendEvent(new Message(`"${id}"`)));
      const lists = { sent: sent.done, read };
      await goOn('events are sent and read', lists);
      await runner('target', { node: other });
      await runner('kill', { node: leader });
      await goOn('sending and reading go on', lists);
      await sent.stop();
      await arrived('every acknowledged event is read', sent.done, read);
      // The reader goes on behind the last event that it had: none comes twice, each in its order.
      assert.deepStrictEqual(numbers, [...new Set(numbers)].sort((x, y) => x - y), 'order of the events');
      await reader.close();
      await within('close', device.close());
    },
    'cluster',
  );

test(
  'cluster.events.node.default_retries',
  async () => {
    // The reader's node gets SIGTERM. The device and its partition's leader are at another node.
    const { identity, leader, other } = await led('js-eh-default');
    await runner('target', { node: leader });
    const device = await opened(identity);
    await runner('target', { node: other });
    const client = new EventHubConsumerClient('$Default', connectionString(), hubName());
    const reader = reading(client, identity.deviceId, { startPosition: earliestEventPosition });
    const read = [];
    reader.events.put = (event) => read.push(event.body);
    const sent = over((id) => device.sendEvent(new Message(`"${id}"`)));
    const lists = { sent: sent.done, read };
    await goOn('events are sent and read', lists);
    await runner('target', { node: leader });
    await withoutTimer(RETRY_DELAY_MS, async () => {
      await runner('stop', { node: other });
      await goOn('sending and reading go on', lists);
    });
    await sent.stop();
    await arrived('every acknowledged event is read', sent.done, read);
    await reader.close();
    await within('close', device.close());
  },
  'cluster',
);

/// A service that collects the ids of commands on which it has feedback.
async function service() {
  const client = Client.fromConnectionString(hub().connectionStrings.service, Amqp);
  await within('open', client.open(), RECONNECT_MS);
  const told = [];
  const listen = async () => {
    const receiver = await within('feedback', promisify(client.getFeedbackReceiver.bind(client))(), RECONNECT_MS);
    receiver.on('message', (batch) => {
      for (const one of JSON.parse(batch.data.toString())) told.push(one.originalMessageId);
      receiver.complete(batch, () => {});
    });
  };
  await listen();
  const send = (device, id) => {
    const command = new Message(id);
    command.messageId = id;
    command.ack = 'full';
    return client.send(device, command);
  };
  return { client, told, listen, send };
}

/// A device that completes each command; their ids.
async function obedient(identity) {
  const device = await opened(identity, DeviceAmqp);
  const found = [];
  device.on('message', (command) => {
    found.push(command.data.toString());
    device.complete(command, () => {});
  });
  return { device, found };
}

test(
  'cluster.service.amqp.node.leader_dies',
  async () => {
    // Everybody is at another node than the one that dies: no connection breaks, the hub alone copes.
    const { identity, leader, other } = await led('js-svc-leader');
    await runner('target', { node: other });
    const { device, found } = await obedient(identity);
    const { client, told, send } = await service();
    const lost = new Inbox();
    client.on('disconnect', lost.put);
    const sent = over((id) => send(identity.deviceId, id));
    const lists = { sent: sent.done, found, told };
    await goOn('commands are sent, found and told of', lists);
    await runner('kill', { node: leader });
    await goOn('all go on', lists);
    await sent.stop();
    await arrived('every acknowledged command has arrived', sent.done, found);
    await arrived('there is feedback on every command', sent.done, told);
    assert(lost.empty, 'the connection of the service has lived on');
    await within('close', device.close());
    await within('close', client.close());
  },
  'cluster',
);

test(
  'cluster.service.amqp.node.failover',
  async () => {
    const { identity, leader, other } = await led('js-svc-failover');
    await runner('target', { node: leader });
    const { client, told, listen, send } = await service();
    const lost = new Inbox();
    client.on('disconnect', lost.put);
    const { device, found } = await obedient(identity);
    const round = async () => {
      const id = randomUUID();
      await within('send', send(identity.deviceId, id), RECONNECT_MS);
      await arrived('the command has arrived', [id], found);
      await arrived('there is feedback', [id], told);
    };
    await round();
    await runner('target', { node: other });
    await runner('kill', { node: leader });
    await lost.next('the end of the connection', RECONNECT_MS);
    // The client connects again when it is used.
    await listen();
    for (let n = 0; n < 3; n += 1) await round();
    await within('close', device.close());
    await within('close', client.close());
  },
  'cluster',
);

test(
  'cluster.service.amqp.node.failover_while_sending',
  async () => {
    errors.getErrorName = String;
    // Service and device are both at the node that leads, and neither client is made anew.
    const { identity, leader, other } = await led('js-svc-sending');
    await runner('target', { node: leader });
    const { device, found } = await obedient(identity);
    const client = Client.fromConnectionString(hub().connectionStrings.service, Amqp);
    await within('open', client.open());
    const sent = over((id) => client.send(identity.deviceId, new Message(id)));
    const lists = { sent: sent.done, found };
    await goOn('commands are sent and found', lists);
    await runner('target', { node: other });
    await runner('kill', { node: leader });
    await goOn('both go on', lists);
    await sent.stop();
    await arrived('every acknowledged command has arrived', sent.done, found);
    await within('close', device.close());
    await within('close', client.close());
    errors.getErrorName = getErrorName;
  },
  'cluster',
);

/// A device that sends, a service that sends it commands, and a reader of the stream. Each has its default retries.
async function busyClients(prefix) {
  const identity = await newDevice(prefix);
  const { device, found } = await obedient(identity);
  const client = Client.fromConnectionString(hub().connectionStrings.service, Amqp);
  await within('open', client.open());
  const consumer = clientOf({}, { retries: 3, delay: 1000 });
  const reader = reading(consumer, identity.deviceId, { startPosition: earliestEventPosition });
  const read = [];
  reader.events.put = (event) => read.push(event.body);
  const events = over((id) => device.sendEvent(new Message(`"${id}"`)));
  const commands = over((id) => client.send(identity.deviceId, new Message(id)));
  const lists = { events: events.done, read, commands: commands.done, found };
  const close = async () => {
    await Promise.all([events.stop(), commands.stop()]);
    await arrived('every acknowledged event is read', events.done, read);
    await arrived('every acknowledged command has arrived', commands.done, found);
    await Promise.all([reader.close(), within('close', device.close()), within('close', client.close())]);
  };
  return { lists, close };
}

test(
  'fault.node.amqp.restart_under_load',
  async () => {
    const { lists, close } = await busyClients('js-busy');
    await withoutTimer(RUNDOWN_MS, async () => {
      for (let round = 0; round < 3; round += 1) {
        await goOn(`before restart ${round}`, lists);
        await runner('stop');
        await runner('start');
      }
      await goOn('after the last restart', lists);
    });
    await close();
  },
  'lone',
);

test(
  'cluster.node.amqp.majority_lost',
  async () => {
    errors.getErrorName = String;
    const { lists, close } = await busyClients('js-majority');
    const [early, late] = [await newDevice('js-early'), await newDevice('js-late')];
    const device = await opened(early, DeviceAmqp);
    const inboxes = await subscribe(device);
    await goOn('all work', lists);
    for (const node of [1, 2]) await runner('kill', { node });
    // The node loses its lease, and interrupts the services. Then the devices have to log in without a leader.
    for (const isCut of [false, true]) {
      const before = await runner('accepted', { relay: 'amqp' });
      if (isCut) await runner('cut', { relay: 'amqp' });
      const wanted = before + (isCut ? 8 : 1);
      await until('clients try again', async () => (await runner('accepted', { relay: 'amqp' })) >= wanted, RECONNECT_MS);
    }
    const opening = opened(late, DeviceAmqp);
    await Promise.all([1, 2].map((node) => runner('start', { node })));
    await goOn('all work again', lists);
    await checkReachable(early, inboxes, 'after the outage');
    const lateDevice = await opening;
    await checkReachable(late, await subscribe(lateDevice), 'after the outage');
    await Promise.all([close(), within('close', device.close()), within('close', lateDevice.close())]);
    errors.getErrorName = getErrorName;
  },
  'cluster',
);

main();
