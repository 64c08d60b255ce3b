// Function apps written for the cloud, in Python (v2), Node (v3, v4) and Java, and one of WebAssembly, deployed by `fleetline functions
// deploy`: what starts their functions, what these see, and what their outputs do. Devices are `azure-iot-device`, pages
// `@microsoft/signalr`, which comes in by the app's own `negotiate`.
'use strict';

const { spawn } = require('node:child_process');
const fs = require('node:fs');
const path = require('node:path');
const { assert, expect, main, newDevice, patchDesired, runner, test, until, within } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { fresh, started } = require('../node/kit_realtime');
const { APPS, PROCESSES, commandsUntil, commonFolder, deployed, page, sendJson } = require('./kit_apps');

/// What a function has been told about a record.
function checkKnown(found, identity, colour) {
  assert.strictEqual(found.device, identity.deviceId);
  assert.strictEqual(found.properties.colour, colour);
  assert(Number.isInteger(found.sequence) && found.sequence >= 0, `sequence ${found.sequence}`);
  assert.match(String(found.offset), /^\d+$/);
  assert(Math.abs(Date.parse(found.enqueued) - Date.now()) < 600000, `enqueued ${found.enqueued}`);
  assert.strictEqual(found.system['connection-device-id'], identity.deviceId);
  assert.strictEqual(found.system['connection-auth-generation-id'], identity.generationId);
  assert.strictEqual(found.system['message-source'], 'Telemetry');
}

/// A message of a free topic starts a function, which answers by another one.
test(
  'functions.python.topics',
  async () => {
    await expect('PUT', '/hub/mqtt/clients/reader', { body: { password: 'x', publish: [], subscribe: ['#'] } });
    const setting = { machines: ['machine/+/state'] };
    await expect('PUT', '/hub/settings/topic-streams', { body: setting, headers: { 'If-Match': '*' } });
    const folder = path.join(__dirname, 'apps/python_topics');
    await runner('deploy', { folder, app: 'interop-topics', settings: {} });
    const name = fresh('machine');
    const publish = (topic) => expect('POST', `/hub/mqtt/publish?topic=${encodeURIComponent(topic)}`, { body: 'on' });
    await publish(`machine/${name}/other`);
    await publish(`machine/${name}/state`);
    const filter = encodeURIComponent(`machine/${name}/#`);
    const kept = async () => {
      const found = await expect('GET', `/hub/mqtt/retained?filter=${filter}`);
      return found.length > 0 && found;
    };
    const [answer, ...others] = await until('the function answers', kept);
    assert.strictEqual(others.length, 0);
    assert.strictEqual(answer.topic, `machine/${name}/state/answer`);
    assert.deepStrictEqual(JSON.parse(answer.payload), { said: 'on', source: 'Topics' });
  },
  'tiers/python',
);

for (const language of PROCESSES) {
  /// Many records at a time, and realtime messages.
  test(
    `functions.${language}.telemetry`,
    async () => {
      const app = await deployed(language);
      const { inbox } = await page(app, 'said');
      const identity = await newDevice(app.devices);
      const device = await opened(identity);
      await sendJson(device, { say: 'ü' }, { colour: 'red' });
      const [found] = await inbox.next('said');
      assert.strictEqual(found.say, 'ü');
      checkKnown(found, identity, 'red');
    },
    `tiers/${language}`,
  );

  /// A record at a time, the twin as an input, a record appended to the stream.
  test(
    `functions.${language}.single`,
    async () => {
      const app = await deployed(language);
      const identity = await newDevice(app.devices);
      await expect('PATCH', `/twins/${identity.deviceId}`, { body: { tags: { note: 'mine' } }, headers: { 'If-Match': '*' } });
      const device = await opened(identity);
      await sendJson(device, { echo: 'ü' }, { colour: 'blue' });
      const [made, ...others] = await runner('made', { device: identity.deviceId, source: 'functionOutput', count: 1 });
      assert(made && others.length === 0, 'one record of the function');
      assert.strictEqual(made.properties['iothub-function'], `${app.name}/single`);
      const found = JSON.parse(made.body);
      assert.deepStrictEqual([found.echoed, found.note], ['ü', 'mine']);
      checkKnown(found, identity, 'blue');
    },
    `tiers/${language}`,
  );

  test(
    `functions.${language}.groups`,
    async () => {
      const app = await deployed(language);
      const [group, user] = [fresh('group'), fresh('user')];
      const [inside, outside] = [await page(app, 'said', user), await page(app, 'said', 'other')];
      const device = await opened(await newDevice(app.devices));
      await sendJson(device, { join: group, user });
      await sendJson(device, { say: 'to the group', to: group });
      await sendJson(device, { say: 'to all' });
      const heard = async ({ inbox }) => (await inbox.next('said'))[0].say;
      assert.deepStrictEqual([await heard(inside), await heard(inside)], ['to the group', 'to all']);
      assert.strictEqual(await heard(outside), 'to all');
    },
    `tiers/${language}`,
  );

  test(
    `functions.${language}.realtime_call`,
    async () => {
      const app = await deployed(language);
      for (const protocol of ['json', 'msgpack']) {
        const { connection } = await started(`${app.base}?user=me`, { target: 'none', protocol });
        assert.strictEqual(await within('invoke', connection.invoke('add', 1, 2)), APPS[language].sum, protocol);
        await within('stop', connection.stop());
      }
    },
    `tiers/${language}`,
  );

  test(
    `functions.${language}.event_grid`,
    async () => {
      const app = await deployed(language);
      const { inbox } = await page(app, 'lifecycle');
      const { deviceId } = await newDevice(app.devices);
      for (;;) {
        const [type, data] = await inbox.next('lifecycle');
        if (data.deviceId !== deviceId) continue;
        assert.strictEqual(type, 'Microsoft.Devices.DeviceCreated');
        return;
      }
    },
    `tiers/${language}`,
  );

  test(
    `functions.${language}.twin_and_command`,
    async () => {
      const app = await deployed(language);
      const identity = await newDevice(app.devices);
      const device = await opened(identity);
      const commands = commandsUntil(device, 'done');
      await sendJson(device, { twin: 7, command: 'done' });
      assert.deepStrictEqual(await commands, ['done']);
      const twin = await expect('GET', `/twins/${identity.deviceId}`);
      assert.deepStrictEqual([twin.tags.n, twin.properties.desired.n], [7, 7]);
    },
    `tiers/${language}`,
  );
}

for (const language of Object.keys(APPS)) {
  test(
    `functions.${language}.twin_change`,
    async () => {
      const app = await deployed(language);
      const { inbox } = await page(app, 'changed');
      const { deviceId } = await newDevice(app.devices);
      await patchDesired(deviceId, { wanted: 5 });
      for (;;) {
        const [change] = await inbox.next('changed');
        if (change.deviceId !== deviceId) continue;
        assert.strictEqual(change.properties.desired.wanted, 5);
        return;
      }
    },
    `tiers/${language}`,
  );

  test(
    `functions.${language}.http`,
    async () => {
      const app = await deployed(language);
      const call = (key) =>
        fetch(`${app.base}/hello/you?a=b`, { method: 'POST', body: 'text', headers: key ? { 'x-functions-key': key } : {} });
      assert.deepStrictEqual([(await call()).status, (await call('wrong')).status], [401, 401]);
      const { value: key } = await expect('POST', `/functions/apps/${app.name}/keys`, { body: { name: fresh('k') } });
      const answer = await until('the key is known', async () => {
        const found = await call(key);
        return found.status !== 401 && found;
      });
      assert.deepStrictEqual([answer.status, answer.headers.get('x-mark')], [201, '1']);
      assert.deepStrictEqual(await answer.json(), { name: 'you', query: { a: 'b' }, body: 'text' });
    },
    `tiers/${language}`,
  );
}

/// A page whose SignalR service was chosen by the app.
test(
  'functions.node.endpoints',
  async () => {
    const app = await deployed('node');
    const { inbox } = await started(`${app.base}/chosen?user=me`, { target: 'said' });
    await sendJson(await opened(await newDevice(app.devices)), { say: 'to the chosen' });
    assert.strictEqual((await inbox.next('said'))[0].say, 'to the chosen');
  },
  'tiers/node',
);

/// Three ticks of a timer, each once: what it says is when it runs next.
async function checkTicks(language) {
  const { inbox } = await page(await deployed(language), 'tick');
  const ticks = [];
  for (let n = 0; n < 3; n += 1) ticks.push(Date.parse((await inbox.next('tick'))[0]));
  const isLater = (tick, at) => at === 0 || tick > ticks[at - 1];
  assert(ticks.every(isLater) && ticks.every((tick) => tick % 2000 === 0), `ticks ${ticks}`);
}

for (const language of Object.keys(APPS).filter((name) => name !== 'python')) {
  test(`functions.${language}.timer`, () => checkTicks(language), `tiers/${language}`);
}
test('functions.cluster.python.timer', () => checkTicks('python'), 'tiers-cluster');

const DEVELOPED = `import logging
import azure.functions as func
app = func.FunctionApp(http_auth_level=func.AuthLevel.FUNCTION)

@app.route(route="say")
def say(req: func.HttpRequest) -> str:
    logging.info("it says WORD")
    return "WORD"
`;

/// An app under development, started in its folder: it can be called, its lines are shown, and it is loaded again
/// when its file changes, and only then.
test(
  'functions.start',
  async () => {
    const folder = path.join(commonFolder(), 'myapp');
    const write = (word) => fs.writeFileSync(path.join(folder, 'function_app.py'), DEVELOPED.replaceAll('WORD', word));
    fs.mkdirSync(folder);
    fs.writeFileSync(path.join(folder, 'host.json'), '{"version": "2.0"}');
    write('one');
    const { binary, workers } = await runner('info');
    const options = { cwd: folder, stdio: ['ignore', 'pipe', 'inherit'] };
    const started = spawn(binary, ['functions', 'start', '--workers', workers, '--listen', '127.0.0.1:7071'], options);
    process.on('exit', () => started.kill('SIGKILL'));
    let shown = '';
    started.stdout.on('data', (text) => {
      shown += text;
    });
    const line = (pattern) => until(`a line like ${pattern}`, () => pattern.exec(shown));
    const [, key] = await line(/\?code=(\S+)/);
    const says = async (word) => {
      const answer = await fetch(`http://127.0.0.1:7071/apps/myapp/api/say?code=${key}`).catch(() => undefined);
      return answer !== undefined && (await answer.text()) === word;
    };
    await until('it says one', () => says('one'));
    await line(/say: it says one/);
    write('two');
    await until('it says two', () => says('two'));
    assert.strictEqual(shown.match(/loaded again/g).length, 1, shown);
    started.kill('SIGINT');
    await within('its end', new Promise((resolve) => started.on('exit', resolve)));
  },
  'tiers/wasm',
);

/// The life of an app by the command line.
test(
  'functions.commands',
  async () => {
    const app = 'interop-life';
    const run = (...words) => runner('functions', { arguments: words });
    const deploy = (...words) => run('deploy', APPS.wasm.folder, '--app', app, ...words);
    await deploy('--setting', 'DEVICES=life', '--setting', 'REALTIME_HUB=life');
    await deploy('--force');
    const device = await opened(await newDevice('life'));
    const commands = commandsUntil(device, 'done');
    await sendJson(device, { command: 'done' });
    await commands;
    const logged = () => run('logs', app, '--function', 'events').then((lines) => lines.includes('a record of life'));
    await until('the line of the function', logged);
    const status = await run('status', app);
    assert.match(status, /interop-life, version 2/);
    assert.match(status, /events +eventHubTrigger +enabled +[1-9]/);
    assert.match(await run('rollback', app), /is at version 1/);
    assert.match(await run('settings', app), /DEVICES=life/);
    await run('delete', app, '--yes');
    assert(!(await run('list')).includes(app), 'it is listed although it was removed');
  },
  'tiers/wasm',
);

main();
