// Functions that fail, workers and nodes that are killed in the middle of a batch. The checker says whether each record
// counted once (`jepsen/checker`); what a function does in its own partition is in the order of the records.
'use strict';

const fs = require('node:fs');
const path = require('node:path');
const { assert, main, newDevice, runner, test, until, within } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { PROCESSES, commandsUntil, commonFolder, deadLetters, deployed, heldBatch, sendJson } = require('./kit_apps');

/**
 * Waits for the one record of a device that a function gives up. Another device's records show that the function works.
 * @param {{deviceId: string}} identity
 * @param {any} app
 * @param {string} name
 * @param {object} body
 */
async function poisonOf(identity, app, name, body) {
  const other = await opened(await newDevice(app.devices));
  const letters = await until('a dead letter', async () => {
    await sendJson(other, {});
    const found = await deadLetters(`${app.name}.${name}`, identity.deviceId);
    return found.length > 0 ? found : undefined;
  });
  assert.strictEqual(letters.length, 1);
  assert(JSON.stringify(letters[0].message).includes(Object.keys(body)[0]));
  assert.match(letters[0].reason, /can't be processed/);
}

for (const language of PROCESSES) {
  /// The one function has a fixed delay, the other one a growing one.
  for (const [name, key] of [
    ['events', 'fail'],
    ['single', 'fail_one'],
  ]) {
    test(
      `functions.${language}.poison.${name}`,
      async () => {
        const app = await deployed(language);
        const identity = await newDevice(app.devices);
        const device = await opened(identity);
        const body = { [key]: path.join(commonFolder(), 'trace') };
        await sendJson(device, body);
        await poisonOf(identity, app, name, body);
        // The attempts after the last retry repeat its count. A batch that had further records runs again from the count 0.
        assert.match(fs.readFileSync(body[key], 'utf8'), /^0\n1\n2\n([02]\n)+$/);
        const commands = commandsUntil(device, 'after');
        await sendJson(device, { command: 'after' });
        assert.deepStrictEqual(await commands, ['after']);
      },
      `tiers/${language}`,
    );
  }

  test(
    `functions.${language}.worker_killed`,
    async () => {
      const { open, identity, device, history, worker, wanted } = await heldBatch(await deployed(language));
      process.kill(worker, 'SIGKILL');
      open();
      await history.send(device, { command: 'end' });
      // A second commit would come before the end.
      const commands = await commandsUntil(device, 'end');
      assert.deepStrictEqual(commands, [...wanted, 'end']);
      await history.judge(identity, () => commands.length);
    },
    `tiers/${language}`,
  );

  test(
    `functions.cluster.${language}.node_killed`,
    async () => {
      const { open, identity, device, history, worker, wanted } = await heldBatch(await deployed(language));
      await within('close', device.close());
      const parent = Number(/^PPid:\s*(\d+)/m.exec(fs.readFileSync(`/proc/${worker}/status`, 'utf8'))[1]);
      const node = (await runner('info')).processes.indexOf(parent);
      assert(node >= 0, `process ${parent} is no node`);
      await runner('target', { node: (node + 1) % 3 });
      await runner('kill', { node });
      open();
      const again = await until('a device is let in', () => opened(identity).catch(() => undefined));
      await history.send(again, { command: 'end' });
      const commands = await commandsUntil(again, 'end');
      assert.deepStrictEqual(commands, [...wanted, 'end']);
      await history.judge(identity, () => commands.length);
    },
    'tiers-cluster',
  );
}

test(
  'functions.wasm.poison',
  async () => {
    const app = await deployed('wasm');
    const identity = await newDevice(app.devices);
    const device = await opened(identity);
    await sendJson(device, { fail: true });
    await poisonOf(identity, app, 'events', { fail: true });
  },
  'tiers/wasm',
);

main();
