// The moving averages of averages.mjs, as a WebAssembly component.
//
// The window is kept in `state`, which is stored together with the batch's checkpoint: a batch that comes again finds
// the window as it was, so no message counts twice.
import { log } from 'fleetline:functions/logging@1.0.0';
import { get as setting } from 'fleetline:functions/settings@1.0.0';
import { get, set } from 'fleetline:functions/state@1.0.0';

import { FIELDS, addBatch, emptyWindow } from './averages.mjs';

const KEY = 'window';

const text = new TextDecoder();

export function handleBatch(batch) {
  if (batch.trigger.tag !== 'events') {
    throw `averages are made of events, not of ${batch.trigger.tag}`;
  }
  const window = load();
  const { averages, notice } = addBatch(window, batch.trigger.val.filter(isTelemetry).map(read), {
    partition: batch.partition,
    windowSetting: setting('WINDOW'),
    warn: (warning) => log('warning', warning),
  });
  if (averages === undefined) {
    return [];
  }
  store(window);
  const effects = [realtime('flights', 'averages', averages)];
  if (notice !== undefined) {
    effects.push(realtime('console', 'alarm', notice));
  }
  return effects;
}

// The hub's own events are in the stream, too.
function isTelemetry(event) {
  return !event.systemProperties.some(([name, value]) => name === 'iothub-message-source' && value !== 'Telemetry');
}

function read(event) {
  try {
    return JSON.parse(text.decode(event.body));
  } catch {
    return undefined;
  }
}

function realtime(hub, target, argument) {
  return { tag: 'realtime', val: { hub, target, arguments: JSON.stringify([argument]), to: { tag: 'all' } } };
}

// The window in bytes: the time of the last notice, then the fields of each message, oldest first; all of
// them eight bytes.
function load() {
  const bytes = get(KEY);
  const window = emptyWindow();
  if (bytes === undefined || bytes.byteLength < 8) {
    return window;
  }
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  window.noticed = view.getFloat64(0);
  for (let at = 8; at + FIELDS.length * 8 <= view.byteLength; at += FIELDS.length * 8) {
    window.samples.push(FIELDS.map((_, field) => view.getFloat64(at + field * 8)));
  }
  return window;
}

function store({ noticed, samples }) {
  const view = new DataView(new ArrayBuffer(8 + samples.length * FIELDS.length * 8));
  view.setFloat64(0, noticed);
  samples.flat().forEach((value, index) => view.setFloat64(8 + index * 8, value));
  set(KEY, new Uint8Array(view.buffer));
}
