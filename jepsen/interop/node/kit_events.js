// Clients of `@azure/event-hubs` for the cases that read the stream, and what they bring.
'use strict';

const { EventHubConsumerClient, EventHubProducerClient } = require('@azure/event-hubs');
const { Inbox, hub, within } = require('./kit');

function parts(policy = 'service') {
  const text = hub().connectionStrings[policy];
  return Object.fromEntries(text.split(';').map((part) => part.split(/=(.*)/s).slice(0, 2)));
}

const hubName = () => parts().HostName.split('.')[0];

function connectionString(policy = 'service', key = undefined) {
  const { HostName, SharedAccessKeyName, SharedAccessKey } = parts(policy);
  return `Endpoint=sb://${HostName}/;SharedAccessKeyName=${SharedAccessKeyName};SharedAccessKey=${key || SharedAccessKey}`;
}

function producerOf(options) {
  return new EventHubProducerClient(connectionString(), hubName(), options);
}

function clientOf(options, { group = '$Default', policy = 'service', key, name = '', retries = 0, delay } = {}) {
  return new EventHubConsumerClient(group, connectionString(policy, key), name || hubName(), {
    ...options,
    // The package waits 30 s between attempts if it isn't told otherwise.
    retryOptions: { maxRetries: retries, ...(delay && { retryDelayInMs: delay }) },
  });
}

/// Subscribes; gives inboxes of the events of one device, or of those that a function names, and of errors.
function reading(client, wanted, options, partition) {
  const events = new Inbox();
  const errors = new Inbox();
  const isWanted =
    typeof wanted === 'function'
      ? wanted
      : (event) => event.systemProperties['iothub-connection-device-id'] === wanted;
  const handlers = {
    processEvents: async (found) => found.filter(isWanted).forEach(events.put),
    processError: async (error) => errors.put(error),
  };
  const given = { maxWaitTimeInSeconds: 1, ...options };
  const subscription =
    partition === undefined ? client.subscribe(handlers, given) : client.subscribe(partition, handlers, given);
  const close = async () => {
    await within('close the subscription', subscription.close());
    await within('close the client', client.close());
  };
  return { events, errors, close };
}

module.exports = { clientOf, connectionString, hubName, parts, producerOf, reading };
