import { readFile } from 'node:fs/promises';
import { app, input, output } from '@azure/functions';

const browsers = output.generic({ type: 'signalR', hubName: 'readings' });
const connectionInfo = input.generic({ type: 'signalRConnectionInfo', hubName: 'readings' });

// Sends each telemetry message to all connected browsers.
app.eventHub('telemetry', {
  connection: 'Hub',
  eventHubName: 'messages/events',
  cardinality: 'one',
  // A message that still fails after these retries becomes a dead letter.
  retry: { strategy: 'fixedDelay', maxRetryCount: 2, delayInterval: { seconds: 1 } },
  return: browsers,
  handler: (body, context) => {
    const system = context.triggerMetadata?.systemProperties as Record<string, string>;
    const deviceId = system['iothub-connection-device-id'];
    context.log(`${deviceId} sent ${JSON.stringify(body)}`);
    return { target: 'reading', arguments: [{ deviceId, body }] };
  },
});

app.timer('hourly', {
  schedule: '0 0 * * * *',
  handler: (timer, context) => context.log('the timer has fired'),
});

// Gives a browser access to the telemetry of all devices.
app.http('negotiate', {
  methods: ['POST'],
  authLevel: 'function',
  extraInputs: [connectionInfo],
  handler: (request, context) => ({ jsonBody: context.extraInputs.get(connectionInfo) }),
});

app.http('page', {
  methods: ['GET'],
  authLevel: 'anonymous',
  handler: async () => ({ headers: { 'content-type': 'text/html' }, body: await readFile('index.html', 'utf8') }),
});
