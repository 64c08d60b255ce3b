// Moving averages over all aircraft of a partition. index.mjs runs them in Node, and function.js in WebAssembly.
//
// A window holds the fields of the last messages as `samples`, and the time of the last notice as `noticed`.

const WINDOW_DEFAULT = 200;
// A value of a component's state has at most 64 KiB.
const WINDOW_MAX = 2000;
export const FIELDS = ['altitude', 'groundspeed', 'vertical_rate'];
const NOTICE_EVERY_MS = 2 * 3600 * 1000;
// Feet a minute: slower than this is level flight.
const LEVEL = 300;

export function emptyWindow() {
  return { noticed: 0, samples: [] };
}

/**
 * Adds a batch of message bodies to a window. Returns the new `averages`, unless no aircraft has sent a message, and a
 * `notice` for the console every second hour of the recording.
 */
export function addBatch(window, bodies, { partition, windowSetting, warn }) {
  const messages = bodies.filter(isOfAircraft);
  if (messages.length < bodies.length) {
    warn(`${bodies.length - messages.length} messages of partition ${partition} are not those of aircraft`);
  }
  if (messages.length === 0) {
    return {};
  }
  const samples = messages.map((message) => FIELDS.map((name) => message[name]));
  window.samples = window.samples.concat(samples).slice(-windowSize(windowSetting));
  const averages = summary(window.samples, partition, messages.at(-1).timestamp);
  // The time goes back when the recording repeats.
  if (Math.abs(averages.at - window.noticed) < NOTICE_EVERY_MS) {
    return { averages };
  }
  // The very first messages are no average yet.
  const isFirst = window.noticed === 0;
  window.noticed = averages.at;
  return isFirst ? { averages } : { averages, notice: noticeOf(averages) };
}

function isOfAircraft(body) {
  return [...FIELDS, 'timestamp'].every((name) => Number.isFinite(body?.[name]));
}

function windowSize(setting) {
  const asked = Number(setting ?? WINDOW_DEFAULT);
  return Number.isInteger(asked) && asked > 0 ? Math.min(asked, WINDOW_MAX) : WINDOW_DEFAULT;
}

function summary(samples, partition, at) {
  const of = (field) => samples.map((sample) => sample[field]);
  const mean = (values) => Math.round(values.reduce((sum, value) => sum + value, 0) / values.length);
  const rates = of(2);
  return {
    partition,
    at,
    messages: samples.length,
    altitude: { mean: mean(of(0)), max: Math.max(...of(0)) },
    groundspeed: { mean: mean(of(1)), max: Math.round(Math.max(...of(1))) },
    climbing: rates.filter((rate) => rate > LEVEL).length / rates.length,
    sinking: rates.filter((rate) => rate < -LEVEL).length / rates.length,
  };
}

function noticeOf(averages) {
  const percent = (share) => Math.round(share * 100);
  return {
    device: '',
    level: 'info',
    text:
      `average of ${averages.messages} messages in partition ${averages.partition}: ${averages.altitude.mean} ft, ` +
      `${averages.groundspeed.mean} kt, ${percent(averages.climbing)}% climb, ${percent(averages.sinking)}% sink`,
    value: averages.altitude.mean,
    at: averages.at,
  };
}
