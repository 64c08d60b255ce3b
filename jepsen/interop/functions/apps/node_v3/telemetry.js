// A function app in the Node v3 model, without a package.json. It does what `python_v2/function_app.py` does. Each of
// its scripts exports its handler in another way.
const fs = require('node:fs');
const { setTimeout } = require('node:timers/promises');

/** @param {string} path */
async function waitAtGate(path) {
  if (fs.existsSync(path)) return;
  fs.writeFileSync(`${path}.new`, String(process.pid));
  fs.renameSync(`${path}.new`, `${path}.pid`);
  while (!fs.existsSync(path)) await setTimeout(50);
}

/** @type {(path: string, context: any) => Error} */
function failure(path, context) {
  fs.appendFileSync(path, `${context.executionContext.retryContext?.retryCount ?? 0}\n`);
  return new Error("the record can't be processed");
}

/** @param {(name: string) => any} metadata */
function describe(metadata) {
  const entries = Object.entries(metadata('systemProperties'));
  const system = Object.fromEntries(entries.map(([name, value]) => [name.replace('iothub-', ''), value]));
  return {
    device: system['connection-device-id'] ?? '',
    properties: metadata('properties'),
    sequence: metadata('sequenceNumber'),
    offset: metadata('offset'),
    enqueued: metadata('enqueuedTimeUtc'),
    system,
  };
}

/** @type {(context: any, messages: any[]) => Promise<void>} */
exports.events = async function (context, messages) {
  const { pages, commands, twins } = Object.assign(context.bindings, { pages: [], commands: [], twins: [] });
  for (const [at, body] of messages.entries()) {
    const record = describe((name) => context.bindingData[`${name}Array`][at]);
    const deviceId = record.device;
    if (!deviceId.startsWith(process.env.DEVICES)) continue;
    if (body.gate) await waitAtGate(body.gate);
    if (body.fail) throw failure(body.fail, context);
    if (body.say) pages.push({ target: 'said', arguments: [{ say: body.say, ...record }], groupName: body.to });
    if (body.join) pages.push({ action: 'add', userId: body.user, groupName: body.join });
    if (body.command) commands.push({ deviceId, body: body.command });
    if (body.twin) twins.push({ deviceId, tags: { n: body.twin }, properties: { desired: { n: body.twin } } });
  }
};

/** @type {(context: any, body: any, twin: any) => void} */
exports.single = function (context, body, twin) {
  const record = describe((name) => context.bindingData[name]);
  if (!record.device.startsWith(process.env.DEVICES)) context.done();
  else if (body.fail_one) context.done(failure(body.fail_one, context));
  else setImmediate(() => context.done(null, body.echo && { echoed: body.echo, note: twin.tags.note, ...record }));
};
