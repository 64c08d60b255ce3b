// Manages a workflow and its runs with `@azure/arm-logic`.
'use strict';

const { LogicManagementClient } = require('@azure/arm-logic');
const { assert, expect, hub, main, runner, test, until } = require('./kit');

/**
 * Azure's client, with a policy's token instead of a token from Microsoft Entra ID.
 * @returns {Promise<any>}
 */
async function managementClient() {
  const key = hub().connectionStrings.iothubowner.split('SharedAccessKey=')[1].split(';')[0];
  const expiry = Math.floor(Date.now() / 1000) + 3600;
  const token = await runner('token', { resource: 'localhost', key, expiry, policy: 'iothubowner' });
  const client = new LogicManagementClient({ getToken: async () => null }, 'any', { endpoint: 'https://localhost' });
  client.pipeline.removePolicy({ name: 'bearerTokenAuthenticationPolicy' });
  client.pipeline.addPolicy({
    name: 'sharedAccessSignature',
    sendRequest(request, next) {
      request.headers.set('Authorization', token);
      return next(request);
    },
  });
  return client;
}

/**
 * @template T
 * @param {AsyncIterable<T>} pages
 * @returns {Promise<T[]>}
 */
async function all(pages) {
  const items = [];
  for await (const item of pages) items.push(item);
  return items;
}

/** @returns {Promise<void>} */
async function management() {
  const client = await managementClient();
  const [app, name] = ['from-node', 'pause'];
  const triggers = { manual: { type: 'Request', kind: 'Http' } };
  const invalid = { definition: { triggers, actions: { Map: { type: 'Xslt' } } } };
  await assert.rejects(client.workflows.createOrUpdate(app, name, invalid), { code: 'InvalidWorkflow', message: /Xslt/ });
  await assert.rejects(client.workflows.get(app, name), { statusCode: 404 });

  const definition = { triggers, actions: { Pause: { type: 'Wait', inputs: { interval: { count: 1, unit: 'Day' } } } } };
  const created = await client.workflows.createOrUpdate(app, name, { definition, state: 'Disabled' });
  assert.deepStrictEqual([created.state, created.definition], ['Disabled', definition]);
  await assert.rejects(client.workflowTriggers.run(app, name, 'manual'), { statusCode: 409 });
  await client.workflows.enable(app, name);
  await client.workflowTriggers.run(app, name, 'manual');
  const url = new URL(String((await client.workflowTriggers.listCallbackUrl(app, name, 'manual')).value));
  const response = await runner('rest', { method: 'POST', path: url.pathname + url.search, policy: null });
  const run = response.headers['x-ms-workflow-run-id'];

  await until('the wait has begun', async () => (await all(client.workflowRunActions.list(app, name, run))).length);
  await client.workflowRuns.cancel(app, name, run);
  assert.strictEqual((await client.workflowRunActions.get(app, name, run, 'Pause')).status, 'Cancelled');
  assert.strictEqual((await client.workflowRuns.get(app, name, run)).trigger?.name, 'manual');
  await client.workflowTriggerHistories.resubmit(app, name, 'manual', run);
  const live = await all(client.workflowRuns.list(app, name, { top: 1, filter: "status eq 'Running'" }));
  assert.strictEqual(live.length, 2);
  await client.workflows.delete(app, name);
  assert.deepStrictEqual(await all(client.workflows.listByResourceGroup(app)), []);
  await expect('DELETE', `/workflows/${app}`);
}

test('workflows.management.node', management, 'lone');

main();
