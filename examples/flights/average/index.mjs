// The moving averages of averages.mjs, as a Node function for Azure Functions.
//
// The windows are in the worker's memory. They start empty after a restart, and a batch that comes again counts twice.
// The WebAssembly form in function.js has neither limit.
import { app, output } from '@azure/functions';

import { addBatch, emptyWindow } from './averages.mjs';

const pages = output.generic({ type: 'signalR', name: 'pages', hubName: 'flights' });
const notices = output.generic({ type: 'signalR', name: 'notices', hubName: 'console' });

/** The window of each partition. */
const windows = new Map();

function average(bodies, context) {
  const { partitionContext, systemPropertiesArray } = context.triggerMetadata;
  const partition = Number(partitionContext.partitionId);
  if (!windows.has(partition)) {
    windows.set(partition, emptyWindow());
  }
  // The hub's own events are in the stream, too.
  const isTelemetry = (_, index) => (systemPropertiesArray[index]['iothub-message-source'] ?? 'Telemetry') === 'Telemetry';
  const { averages, notice } = addBatch(windows.get(partition), bodies.filter(isTelemetry), {
    partition,
    windowSetting: process.env.WINDOW,
    warn: (warning) => context.warn(warning),
  });
  if (averages !== undefined) {
    context.extraOutputs.set(pages, [{ target: 'averages', arguments: [averages] }]);
  }
  if (notice !== undefined) {
    context.extraOutputs.set(notices, [{ target: 'alarm', arguments: [notice] }]);
  }
}

app.eventHub('average', {
  connection: 'Hub',
  eventHubName: 'messages/events',
  cardinality: 'many',
  extraOutputs: [pages, notices],
  handler: average,
});
