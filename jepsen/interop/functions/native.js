// C# apps and custom handlers, beyond the cases that all languages share: their sandbox, ASP.NET Core, and apps that are refused.
'use strict';

const { spawn } = require('node:child_process');
const { once } = require('node:events');
const fs = require('node:fs');
const net = require('node:net');
const path = require('node:path');
const { earliestEventPosition } = require('@azure/event-hubs');
const { assert, expect, main, newDevice, runner, test, until } = require('../node/kit');
const { opened } = require('../node/kit_device');
const { clientOf, reading } = require('../node/kit_events');
const { Service, fresh } = require('../node/kit_realtime');
const { APPS, commonFolder, deployed, sendJson } = require('./kit_apps');

/** @typedef {{name: string, base: string}} App */

/** @type {(...words: string[]) => Promise<string>} */
const functions = (...words) => runner('functions', { arguments: words });

/** @type {(app: App, text: string) => Promise<unknown>} */
const logged = (app, text) => until(`the log line "${text}"`, async () => (await functions('logs', app.name)).includes(text));

/** @type {(app: App, action: string, value?: string | number) => Promise<string>} */
const attempt = async (app, action, value = '-') =>
  (await fetch(`${app.base}/attempt?action=${action}&value=${encodeURIComponent(value)}`)).text();

/** @type {(app: App) => Promise<number>} */
const workerOf = (app) => until('a worker answers', async () => Number(await attempt(app, 'pid')));

/** @type {(pid: number) => Promise<unknown>} */
const ended = (pid) => until(`process ${pid} ends`, () => !fs.existsSync(`/proc/${pid}/cwd`));

/** @type {(folder: string, settings?: Record<string, string>) => Promise<App>} */
async function deploy(folder, settings = {}) {
  const name = `app-${crypto.randomUUID().slice(0, 8)}`;
  await runner('deploy', { folder, app: name, settings: { DEVICES: 'none', REALTIME_HUB: 'none', ...settings } });
  return { name, base: `${(await Service.of()).base}/apps/${name}/api` };
}

/** @type {(files: Record<string, string>) => string} */
function folderWith(files) {
  const folder = commonFolder();
  fs.mkdirSync(path.join(folder, 'f'));
  for (const [name, text] of Object.entries({ 'host.json': '{}', ...files })) fs.writeFileSync(path.join(folder, name), text);
  return folder;
}

/** @type {(port: number) => Promise<net.Server>} */
async function listen(port) {
  const server = net.createServer((socket) => socket.destroy()).listen(port, '127.0.0.1');
  await once(server, 'listening');
  return server;
}

for (const language of ['dotnet', 'custom']) {
  /** @type {(name: string, body: (app: App) => Promise<unknown>) => void} */
  const withApp = (name, body) => test(`functions.${language}.${name}`, async () => body(await deployed(language)), `tiers/${language}`);

  withApp('topics', async (app) => {
    await expect('PUT', '/hub/mqtt/clients/reader', { body: { password: 'x', publish: [], subscribe: ['#'] } });
    const lamp = fresh('lamp');
    assert((await fetch(`${app.base}/publish?lamp=${lamp}`, { method: 'POST' })).ok);
    const message = await until('the retained message', async () => (await expect('GET', `/hub/mqtt/retained?filter=lamps/${lamp}`))[0]);
    assert.strictEqual(message.payload, 'on');
    if (language === 'custom') await logged(app, `switched ${lamp}`);
  });

  withApp('sandbox', async (app) => {
    const { ports, contexts } = await runner('info');
    assert.match(await attempt(app, 'read', 'host.json'), /version/);
    assert.match(await attempt(app, 'read', path.join(contexts[0], 'hub.json')), /denied/);
    assert.match(await attempt(app, 'read', '/proc/self/status'), /Umask:\s0077[^]*NoNewPrivs:\s1/);
    assert.strictEqual(await attempt(app, 'connect', ports[0].https), 'connected');
    const plainHttp = await listen(80);
    for (const port of [ports[0].ops, ports[0].peer, 80]) assert.match(await attempt(app, 'connect', port), /denied/);

    const other = await deploy(APPS[language].folder, { FLEETLINE_NETWORK: 'http', 'Section:a.b': 'kept' });
    assert.strictEqual(await attempt(other, 'connect', 80), 'connected');
    assert.match(await attempt(other, 'connect', ports[0].ops), /denied/);
    assert.strictEqual(await attempt(other, 'setting', 'Section:a.b'), 'kept');
    if (language === 'custom') {
      assert.match(await attempt(other, 'connect', await attempt(app, 'setting', 'FUNCTIONS_CUSTOMHANDLER_PORT')), /denied|timeout/);
    }
    const worker = await workerOf(other);
    await functions('delete', other.name, '--yes');
    await ended(worker);
    plainHttp.close();
  });

  withApp('own_hub', async (app) => {
    assert.strictEqual(await attempt(app, 'get', `${app.base}/attempt?action=setting&value=FLEETLINE_APP`), app.name);
  });

  withApp('memory_limit', async (app) => {
    const worker = await workerOf(app);
    assert.match(await attempt(app, 'allocate', 1600), /worker ended/);
    assert.notStrictEqual(await workerOf(app), worker);
  });

  withApp('ends_with_node', async (app) => {
    const worker = await workerOf(app);
    await runner('kill', { node: 0 });
    await ended(worker);
  });
}

test(
  'functions.custom.without_forwarding',
  async () => {
    const description = { defaultExecutablePath: 'run.sh', arguments: ['--port %FUNCTIONS_CUSTOMHANDLER_PORT%'] };
    // The script has no executable bit, and the server is its child.
    const folder = folderWith({
      'host.json': JSON.stringify({ customHandler: { description } }),
      'run.sh': '#!/bin/sh\n[ "$2" = "$FUNCTIONS_CUSTOMHANDLER_PORT" ] && ./handler\nexit 1\n',
    });
    for (const name of ['handler', 'attempt']) fs.cpSync(path.join(APPS.custom.folder, name), path.join(folder, name), { recursive: true });
    const app = await deploy(folder);
    // The handler has no route /attempt.
    assert.match(await attempt(app, 'pid'), /the function failed/);
    await logged(app, 'the handler responded with 404');
    await functions('delete', app.name, '--yes');
  },
  'tiers/custom',
);

// As in a container, the node may not copy the handler's socket. A node that isn't root has no capability to drop.
if (process.getuid?.() === 0) {
  test(
    'functions.custom.reserved_ports',
    async () => {
      const { binary, workers } = await runner('info');
      const cwd = path.join(commonFolder(), 'local');
      fs.cpSync(APPS.custom.folder, cwd, { recursive: true });
      const start = [binary, 'functions', 'start', '--workers', workers, '--listen', '127.0.0.1:7071'];
      const node = spawn('setpriv', ['--bounding-set=-sys_ptrace', ...start], { cwd, stdio: ['ignore', 2, 2] });
      process.on('exit', () => node.kill('SIGKILL'));
      const app = { name: 'local', base: 'http://127.0.0.1:7071/apps/local/api' };
      const port = await until('the handler answers', () => attempt(app, 'setting', 'FUNCTIONS_CUSTOMHANDLER_PORT').then(Number, () => 0));
      // The range is closed to every app, including this app.
      assert.match(await attempt(app, 'connect', port), /denied/);
      node.kill('SIGINT');
      await once(node, 'exit');
    },
    'tiers/custom',
  );
}

test(
  'functions.custom.refused',
  async () => {
    const definition = { 'f/function.json': '{"bindings": [{"type": "httpTrigger", "name": "req"}]}' };
    const handler = { 'host.json': '{"customHandler": {"description": {"defaultExecutablePath": "server"}}}' };
    /** @type {[Record<string, string>, RegExp][]} */
    const apps = [
      [{ 'f/run.ps1': '' }, /PowerShell is not supported/],
      [{ 'f/run.csx': '' }, /in-process.*migrate/],
      [handler, /neither in the app nor in PATH/],
      [{ ...handler, server: 'MZ' }, /built for Windows/],
      [{ ...handler, server: '#!/bin/sh\necho no database\nexit 3' }, /exited with code 3[^]*no database/],
    ];
    for (const [files, message] of apps) await assert.rejects(deploy(folderWith({ ...definition, ...files })), message);
  },
  'tiers/custom',
);

/**
 * Runs a sample app, with a reader of the stream that it writes to.
 * @param {string} name
 * @param {Record<string, string>} settings
 * @param {(app: App, nextAlert: () => Promise<any>) => Promise<void>} use
 */
async function withSample(name, settings, use) {
  const stream = '/hub/streams/alerts';
  await expect('PUT', stream, { body: { partitions: 1 } });
  await until('the stream has a leader', async () => (await expect('GET', stream)).partitionDetails[0].leader);
  const app = await deploy(path.join(APPS.dotnet.folder, '..', name), settings);
  const { events, close } = reading(clientOf({}, { name: 'alerts' }), () => true, { startPosition: earliestEventPosition }, '0');
  await use(app, async () => (await events.next('an alert')).body);
  await close();
  await functions('delete', app.name, '--yes');
  await expect('DELETE', stream);
}

/** @type {(app: App) => Promise<void>} */
async function checkException(app) {
  const { value: key } = await expect('POST', `/functions/apps/${app.name}/keys`, { body: { name: 'test' } });
  const status = await until('the key is known', async () => {
    const response = await fetch(`${app.base}/Fail?code=${encodeURIComponent(key)}`);
    return response.status !== 401 && response.status;
  });
  assert.strictEqual(status, 500);
  await logged(app, 'failed on purpose');
}

// The storage functions of the sample have their own case.
const WITHOUT_STORAGE = {
  AzureWebJobsStorage: 'UseDevelopmentStorage=true',
  TopicUri: 'https://localhost/api/events',
  TopicKey: 'unused',
  ...Object.fromEntries(['Job', 'Note', 'Upload', 'Grid'].map((name) => [`AzureWebJobs.${name}.Disabled`, 'true'])),
};

test(
  'functions.dotnet.parameter_types',
  () =>
    withSample('functions', WITHOUT_STORAGE, async (app, nextAlert) => {
      const response = await fetch(`${app.base}/echo/7?name=ada&ID=8`, { method: 'POST', body: 'grüße' });
      assert.deepStrictEqual([response.status, await response.json()], [201, { id: 7, name: 'ada', body: 'grüße' }]);
      assert.match(String(response.headers.get('set-cookie')), /^seen=1/);
      await checkException(app);

      const identity = await newDevice('sample');
      const sent = { DeviceId: identity.deviceId, Temperature: 31 };
      await sendJson(await opened(identity), sent, { colour: 'red' });
      // From the functions that take string[], Reading[], EventData[] and EventData.
      const alerts = [await nextAlert(), await nextAlert(), await nextAlert(), await nextAlert()];
      assert.deepStrictEqual(alerts.filter((alert) => !alert.body), [sent]);
      for (const { body, device, properties } of alerts.filter((alert) => alert.body)) {
        assert.deepStrictEqual([JSON.parse(body), device, properties.colour], [sent, identity.deviceId, 'red']);
      }
      await logged(app, `DeviceId = ${identity.deviceId}, Temperature = 31 } #`);
    }),
  'tiers/dotnet-samples',
);

// A script stands in for the program, because a real self-contained build needs the runtime as a NuGet package.
test(
  'functions.dotnet.self_contained',
  async () => {
    const description = { language: 'dotnet-isolated', defaultExecutablePath: '{WorkerRoot}App' };
    const files = { 'worker.config.json': JSON.stringify({ description }), App: '#!/bin/sh\necho "own program $1"' };
    await assert.rejects(deploy(folderWith(files)), /own program --host/);
  },
  'tiers/dotnet-samples',
);

test(
  'functions.dotnet.aspnet',
  () =>
    withSample('functions-aspnet', {}, async (app, nextAlert) => {
      const url = `${app.base}/echo/7`;
      const headers = { 'x-forwarded-for': '192.0.2.1', 'x-forwarded-prefix': '/other' };
      const response = await fetch(`${url}?name=ada`, { method: 'POST', body: 'grüße', headers });
      assert.deepStrictEqual(await response.json(), { id: 7, name: 'ada', body: 'grüße', url: new URL(url).href, caller: '127.0.0.1' });
      assert.strictEqual((await fetch(`${app.base}//echo/7`)).status, 200);
      await checkException(app);
      assert.strictEqual(await (await fetch(`${app.base}/Stream`)).text(), 'part 0\npart 1\npart 2\n');
      assert.strictEqual((await fetch(`${app.base}/Many`, { method: 'POST' })).status, 202);
      assert.strictEqual(String(await nextAlert()), 'alert');

      const caller = new AbortController();
      const slow = assert.rejects(fetch(`${app.base}/Slow`, { signal: caller.signal }));
      await logged(app, 'Slow waits');
      caller.abort();
      await slow;
      await logged(app, 'was canceled');

      assert.strictEqual((await fetch(url, { headers: { 'x-latin-1': 'é' } })).status, 400);
      await logged(app, 'ASP.NET Core has rejected the request');
    }),
  'tiers/dotnet-samples',
);

main();
