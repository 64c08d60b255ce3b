// Durable Functions with the published packages for Python and Node. `apps/python_durable` describes the functions.
'use strict';

const { once } = require('node:events');
const fs = require('node:fs');
const http = require('node:http');
const path = require('node:path');
const { text } = require('node:stream/consumers');
const { assert, expect, main, newDevice, runner, test, until } = require('../node/kit');
const { commonFolder } = require('./kit_apps');

const LANGUAGES = ['python', 'node'];
const MONTH_MS = 30 * 24 * 3600 * 1000;

/** @typedef {{ status: number, headers: Headers, body: any }} Answer */

/** @type {(method: string, url: string, body?: unknown, headers?: Record<string, string>) => Promise<Answer>} */
async function send(method, url, body, headers = {}) {
  const answer = await fetch(url, { method, headers, body: Buffer.isBuffer(body) ? body.toString() : JSON.stringify(body) });
  return { status: answer.status, headers: answer.headers, body: JSON.parse((await answer.text()) || 'null') };
}

/** @type {(answer: Answer, status: number, message?: RegExp) => any} */
function bodyOf(answer, status, message) {
  assert.strictEqual(answer.status, status, `${answer.status} instead of ${status}: ${JSON.stringify(answer.body)}`);
  if (message) assert.match(answer.body.Message, message);
  return answer.body;
}

/**
 * The calls of the activity `work`: the node's process ID, and the invocation ID.
 * @type {(trace: string) => string[][]}
 */
const callsIn = (trace) =>
  (fs.existsSync(trace) ? fs.readFileSync(trace, 'utf8').split('\n').slice(0, -1) : []).map((line) => line.split(' '));

/** A deployed app, as one node serves it. */
class App {
  name = '';
  folder = '';
  base = '';
  /** @type {Record<string, any>} */
  keys = {};

  /** @param {string} language */
  static async deployed(language) {
    const app = new App();
    app.name = `durable-${language}`;
    app.folder = path.resolve(__dirname, `../../../target/interop/apps/${language}_durable`);
    await runner('deploy', { folder: app.folder, app: app.name, settings: {} });
    await app.useNode(0);
    return app;
  }

  /** @param {number} node */
  async useNode(node) {
    this.base = `https://localhost:${(await runner('info')).ports[node].https}/apps/${this.name}`;
    this.keys = await expect('GET', `/functions/apps/${this.name}/keys`);
    await until('the node serves the app', async () => (await this.api('GET', 'instances?top=1')).status === 200);
  }

  /** @type {(method: string, route: string, body?: unknown, headers?: Record<string, string>) => Promise<Answer>} */
  api = (method, route, body, headers) =>
    send(method, `${this.base}/runtime/webhooks/durabletask/${route}`, body, { 'x-functions-key': this.keys.durable, ...headers });

  /**
   * Calls a method of the package's client.
   * @type {(operation: string, body?: object) => Promise<any>}
   */
  client = async (operation, body = {}) =>
    bodyOf(await send('POST', `${this.base}/api/client/${operation}`, body), operation === 'start' ? 202 : 200);

  /** @type {(id: string, runtimeStatus?: string) => Promise<any>} */
  outputOf = async (id, runtimeStatus = 'Completed') => {
    const status = await until(`instance ${id} ends`, async () => {
      const answer = await this.api('GET', `instances/${id}`);
      return answer.status !== 202 && bodyOf(answer, 200);
    });
    assert.strictEqual(status.runtimeStatus, runtimeStatus, JSON.stringify(status));
    return status.output;
  };

  /** @type {(name: string, input: object, runtimeStatus?: string) => Promise<any>} */
  run = async (name, input, runtimeStatus) => this.outputOf((await this.client('start', { name, input })).id, runtimeStatus);

  /** @type {(id: string) => Promise<unknown>} */
  asks = (id) => until(`${id} asks`, async () => (await this.api('GET', `instances/${id}`)).body.customStatus === 'asking');
}

/** @param {App} app */
async function activities(app) {
  const values = ['Tokyo', '12', '', 'a "ü"', 0, 1.5, false, null, [1], { a: { b: 2 } }];
  assert.deepStrictEqual(await app.run('fan_out', { values }), values);
  const { deviceId } = await newDevice('durable');
  assert.deepStrictEqual(await app.run('chain', { steps: [{ activity: 'tag', input: deviceId }] }), [deviceId]);
  assert.deepStrictEqual((await expect('GET', `/twins/${deviceId}`)).tags, { durable: true });
}

/** @param {App} app */
async function failures(app) {
  const folder = commonFolder();
  /** @type {(name: string, failures: number) => object} */
  const work = (name, failures) => ({ activity: 'work', input: { trace: path.join(folder, name), failures } });
  const steps = [
    { all: [2, 0, 1].map((failures) => ({ ...work(`all-${failures}`, failures), attempts: 3 })) },
    { ...work('always', 9), attempts: 2, caught: true },
    { activity: 'nothing', caught: true },
    { child: 'chain', id: 'retried-child', input: { steps: [work('child', 1)] }, attempts: 2 },
    { child: 'chain', input: { steps: [work('failed-child', 1)] }, caught: true },
  ];
  const [all, always, missing, child, failedChild] = await app.run('chain', { steps });
  assert.deepStrictEqual([all, child], [[3, 1, 2], [2]]);
  assert.match(always, /attempt 2 broke/);
  assert.match(missing, /no activity function named nothing/);
  assert.match(failedChild, /Orchestrator function 'chain' failed: .*attempt 1 broke/);
  const entity = await app.run('chain', { steps: [{ entity: 'counter' }] }, 'Failed');
  assert.match(entity, /durable entities are not supported/);
}

/** @param {App} app */
async function timersAndEvents(app) {
  assert.deepStrictEqual(await app.run('approval', { ms: 300 }), { expired: true });
  const urls = await app.client('start', { name: 'approval', input: { ms: MONTH_MS } });
  await app.asks(urls.id);
  bodyOf(await send('POST', urls.sendEventPostUri.replace('{eventName}', 'answer'), { ok: true }), 202);
  assert.deepStrictEqual(await app.outputOf(urls.id), { ok: true });
  const { historyEvents } = bodyOf(await send('GET', `${urls.statusQueryGetUri}&showHistory=true`), 200);
  const types = historyEvents.map((event) => event.EventType);
  assert.deepStrictEqual(types, ['ExecutionStarted', 'EventRaised', 'TaskCompleted', 'ExecutionCompleted']);
}

/** @param {App} app */
async function callHttp(app) {
  /** @type {string[]} */
  const seen = [];
  const server = http.createServer(async (request, response) => {
    seen.push(`${request.method} ${request.url} ${request.headers['x-token']} ${await text(request)}`);
    if (request.url === '/job') response.writeHead(202, { Location: '/result', 'Retry-After': '1' }).end();
    else response.writeHead(404, { 'Content-Type': 'text/plain' }).end('gone');
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());
  const { ops } = (await runner('info')).ports[0];
  const steps = [{ url: `http://127.0.0.1:${port}/job`, input: [1] }, { url: `http://127.0.0.1:${ops}/`, caught: true }];
  const [{ statusCode, headers, content }, refused] = await app.run('chain', { steps }).finally(() => server.close());
  assert.deepStrictEqual(seen, ['POST /job t [1]', 'GET /result t ']);
  assert.deepStrictEqual([statusCode, headers['Content-Type'], content], [404, 'text/plain', 'gone']);
  assert.match(refused, /internal port/);
}

/** @param {App} app */
async function clientMethods(app) {
  const { id } = await app.client('start', { name: 'collect', input: { items: [] } });
  await app.client('suspend', { id });
  for (const input of [1, 2, 3]) await app.client('raise', { id, name: 'item', input });
  assert.deepStrictEqual([await app.client('status', { id }), await app.client('suspended')], ['Suspended', [id]]);
  await app.client('resume', { id });
  assert.deepStrictEqual(await app.outputOf(id), [1, 2, 3]);
  assert.deepStrictEqual([await app.client('purge', { id }), await app.client('purge', { id })], [1, 0]);

  const steps = [{ child: 'approval', id: 'asking-child', input: { ms: MONTH_MS } }];
  const parent = await app.client('start', { name: 'chain', input: { steps } });
  await app.asks('asking-child');
  await app.client('terminate', { id: 'asking-child' });
  assert.strictEqual(await app.outputOf('asking-child', 'Terminated'), 'by hand');
  assert.match(await app.outputOf(parent.id, 'Failed'), /terminated: by hand/);
}

for (const language of LANGUAGES) {
  test(
    `functions.${language}.durable`,
    async () => {
      const app = await App.deployed(language);
      await Promise.all([activities, failures, timersAndEvents, callHttp, clientMethods].map((part) => part(app)));
    },
    `tiers/${language}`,
  );
}

/** @param {App} app */
async function managementApi(app) {
  const input = { steps: [{ activity: 'echo', input: 7 }] };
  bodyOf(await app.api('POST', 'orchestrators/echo'), 400, /not an orchestrator/);
  bodyOf(await app.api('POST', 'orchestrators/chain', Buffer.from('{')), 400, /not JSON/);
  bodyOf(await app.api('POST', 'orchestrators/chain/a%2Fb', input), 400, /instance ID/);
  bodyOf(await app.api('GET', 'instances?runtimeStatus=Done'), 400, /runtimeStatus/);
  bodyOf(await app.api('DELETE', 'instances/'), 400, /filter/);
  bodyOf(await app.api('GET', 'entities/counter/a'), 501, /entities/);
  bodyOf(await app.api('POST', 'instances/api-1/raiseEvent/answer', 1), 404);
  assert.deepStrictEqual(bodyOf(await app.api('POST', 'orchestrators/chain/api-1?timeout=200', input), 200), [7]);
  bodyOf(await app.api('POST', 'instances/api-1/raiseEvent/answer', 1), 410);
  bodyOf(await app.api('POST', 'instances/api-1/rewind'), 501, /rewind/);
  for (const options of [false, { newInstanceId: 'api-2' }]) {
    assert.deepStrictEqual(await app.outputOf(await app.client('restart', { id: 'api-1', input: options })), [7]);
  }
  bodyOf(await app.api('POST', 'orchestrators/approval/api-3', { ms: MONTH_MS }), 202);
  bodyOf(await app.api('POST', 'orchestrators/chain/api-3', input), 409, /already exists/);
  bodyOf(await app.api('DELETE', 'instances/api-3'), 409, /terminate it first/);

  const [list, header] = ['instances?instanceIdPrefix=api-', 'x-ms-continuation-token'];
  /** @type {(answer: Answer) => string[]} */
  const ids = (answer) => bodyOf(answer, 200).map((status) => status.instanceId);
  const first = await app.api('GET', `${list}&top=2`);
  const second = await app.api('GET', list, undefined, { [header]: String(first.headers.get(header)) });
  assert.deepStrictEqual([ids(first), ids(second), second.headers.get(header)], [['api-3', 'api-2'], ['api-1'], null]);
  assert.deepStrictEqual(ids(await app.api('GET', `${list}&createdTimeTo=${second.body[0].createdTime}`)), ['api-1']);
  assert.deepStrictEqual(bodyOf(await app.api('DELETE', `${list}&createdTimeFrom=2020-01-01`), 200), { instancesDeleted: 2 });
  assert.deepStrictEqual(ids(await app.api('GET', list)), ['api-3']);
}

/** @param {App} app */
async function authorization(app) {
  const { master, durable, host, functions } = app.keys;
  /** @type {(key: string) => Promise<number>} */
  const statusWith = async (key) => (await app.api('GET', 'instances/none', undefined, { 'x-functions-key': key })).status;
  const keys = ['', host.default, functions.chain.default, durable, master];
  assert.deepStrictEqual(await Promise.all(keys.map(statusWith)), [401, 401, 401, 404, 404]);
  bodyOf(await send('GET', `${app.base}/admin/host/status?code=${durable}`), 401);

  await runner('functions', { arguments: ['keys', app.name, '--new', 'durabletask_extension'] });
  await app.useNode(0);
  assert.strictEqual(await statusWith(durable), 401);
  assert((await runner('functions', { arguments: ['keys', app.name] })).includes(app.keys.durable));

  const { rpcBaseUrl, managementUrls } = await app.client('binding');
  bodyOf(await send('GET', managementUrls.statusQueryGetUri), 404, /no instance/);
  bodyOf(await send('GET', `${rpcBaseUrl}instances/none`), 404);
  bodyOf(await send('GET', `${rpcBaseUrl.replace(app.name, 'another')}instances/none`), 401);
}

/** An app that is deployed under the name of a deleted app has none of its instances. */
async function deletion() {
  const app = Object.assign(new App(), { name: 'durable-deleted', folder: commonFolder() });
  const source = `require('@azure/functions').app.generic('idle', {
    trigger: { type: 'orchestrationTrigger', name: 'context' }, handler: () => ({ isDone: false, actions: [] }) });`;
  for (const [file, content] of Object.entries({ 'host.json': '{}', 'package.json': '{}', 'index.js': source })) {
    fs.writeFileSync(path.join(app.folder, file), content);
  }
  for (let round = 0; round < 2; round += 1) {
    await runner('functions', { arguments: ['deploy', app.folder, '--app', app.name] });
    await app.useNode(0);
    assert.deepStrictEqual(bodyOf(await app.api('GET', 'instances'), 200), []);
    bodyOf(await app.api('POST', 'orchestrators/idle/only'), 202);
    await expect('DELETE', `/functions/apps/${app.name}`);
  }
}

test(
  'functions.node.durable_management',
  async () => {
    const app = await App.deployed('node');
    await managementApi(app);
    await authorization(app);
    await deletion();
  },
  'tiers/node',
);

test(
  'functions.node.durable_restore',
  async () => {
    const app = await App.deployed('node');
    for (const id of ['kept', 'stopped']) bodyOf(await app.api('POST', `orchestrators/approval/${id}`, { ms: MONTH_MS }), 202);
    const place = commonFolder();
    await runner('fleetline', { arguments: ['backup', 'create', place] });
    await runner('lose_all', { place, resumes: false });
    await app.useNode(0);
    bodyOf(await app.api('POST', 'instances/kept/raiseEvent/answer', 1), 503, /paused/);
    bodyOf(await app.api('POST', 'instances/stopped/terminate'), 202);
    await app.outputOf('stopped', 'Terminated');
    await runner('fleetline', { arguments: ['cluster', 'resume'] });
    bodyOf(await app.api('POST', 'instances/kept/raiseEvent/answer', 2), 202);
    assert.strictEqual(await app.outputOf('kept'), 2);
  },
  'tiers/restored',
);

/**
 * Starts an instance whose child is in the middle of an activity, and which has an event that it hasn't read yet.
 * @param {App} app
 * @param {string} gate
 */
async function heldInstance(app, gate) {
  const folder = commonFolder();
  const [before, held] = [path.join(folder, 'before'), path.join(folder, 'held')];
  const inner = [{ trace: before }, { trace: held, gate }].map((input) => ({ activity: 'work', input }));
  const steps = [{ child: 'chain', input: { steps: inner } }, { event: 'early' }, { child: 'approval', input: { ms: 1 } }];
  const { id } = bodyOf(await app.api('POST', 'orchestrators/chain', { steps }), 202);
  bodyOf(await app.api('POST', `instances/${id}/raiseEvent/early`, 'kept'), 202);
  const [process] = await until('the activity runs', () => callsIn(held)[0]);
  return { app, id, before, held, process: Number(process), callsBefore: callsIn(before).length };
}

test(
  'functions.cluster.durable.node_killed',
  async () => {
    const gate = path.join(commonFolder(), 'gate');
    const [python, node] = [await App.deployed('python'), await App.deployed('node')];
    // The node to kill must run an activity of each language.
    const instances = [await heldInstance(python, gate)];
    const victim = instances[0].process;
    do instances.push(await heldInstance(node, gate));
    while (instances[instances.length - 1].process !== victim);
    const killed = (await runner('info')).processes.indexOf(victim);
    assert(killed >= 0, `process ${victim} is not a node`);
    await runner('target', { node: (killed + 1) % 3 });
    await runner('kill', { node: killed });
    fs.writeFileSync(gate, '');
    for (const app of [python, node]) await app.useNode((killed + 1) % 3);
    for (const { app, id, before, held, process, callsBefore } of instances) {
      assert.deepStrictEqual((await app.outputOf(id)).slice(1), ['kept', { expired: true }]);
      assert.strictEqual(callsIn(before).length, callsBefore, 'a finished activity never runs again');
      assert(process !== victim || callsIn(held).length > 1, 'an interrupted activity runs again');
      assert.strictEqual(new Set(callsIn(held).map(([, invocation]) => invocation)).size, 1);
    }
  },
  'tiers-cluster',
);

main();
