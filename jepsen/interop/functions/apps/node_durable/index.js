// Durable Functions for `functions/durable.js`. `python_durable` has the same functions, and describes them.
'use strict';

const fs = require('node:fs');
const { setTimeout: sleep } = require('node:timers/promises');
const { app, output } = require('@azure/functions');
const df = require('durable-functions');

app.http('manage', {
  route: 'client/{operation}',
  extraInputs: [df.input.durableClient()],
  handler: async (request, context) => {
    const client = df.getClient(context);
    const { id, name, input } = await request.json();
    const { operation } = request.params;
    if (operation === 'start') {
      return client.createCheckStatusResponse(request, await client.startNew(name, { instanceId: id, input }));
    }
    const filter = { createdTimeFrom: new Date(0), runtimeStatus: [df.OrchestrationRuntimeStatus.Suspended] };
    /** @type {Record<string, () => Promise<unknown>>} */
    const methods = {
      status: async () => (await client.getStatus(id)).runtimeStatus,
      raise: () => client.raiseEvent(id, name, input),
      terminate: () => client.terminate(id, 'by hand'),
      suspend: () => client.suspend(id, 'by hand'),
      resume: () => client.resume(id, 'by hand'),
      purge: async () => (await client.purgeInstanceHistory(id)).instancesDeleted,
      suspended: async () => (await client.getStatusBy(filter)).map((status) => status.instanceId),
      restart: () => client.restart(id, input),
      binding: async () => context.extraInputs.get(context.options.extraInputs[0]),
    };
    return { body: JSON.stringify((await methods[operation]()) ?? null) };
  },
});

df.app.activity('echo', { handler: (/** @type {unknown} */ value) => value });

df.app.activity('work', {
  handler: async (/** @type {{ trace: string, gate?: string, failures?: number }} */ job, context) => {
    fs.appendFileSync(job.trace, `${process.ppid} ${context.invocationId}\n`);
    while (job.gate && !fs.existsSync(job.gate)) await sleep(50);
    const attempt = fs.readFileSync(job.trace, 'utf8').trim().split('\n').length;
    if (attempt <= (job.failures ?? 0)) throw new Error(`attempt ${attempt} broke`);
    return attempt;
  },
});

const twin = output.generic({ type: 'twin' });
df.app.activity('tag', {
  extraOutputs: [twin],
  handler: (/** @type {string} */ deviceId, context) => {
    context.extraOutputs.set(twin, { deviceId, tags: { durable: true } });
    return deviceId;
  },
});

df.app.orchestration('fan_out', function* ({ df: context }) {
  const tasks = context.getInput().values.map((value) => context.callActivity('echo', value));
  yield context.Task.any(tasks);
  const values = yield context.Task.all(tasks);
  return yield context.callActivity('echo', values);
});

df.app.orchestration('chain', function* ({ df: context }) {
  const results = [];
  for (const step of context.getInput().steps) {
    try {
      results.push(yield taskOf(context, step));
    } catch (error) {
      if (!step.caught) throw error;
      results.push(error.message);
    }
  }
  return results;
});

/**
 * @param {any} context
 * @param {Record<string, any>} step
 * @returns {object}
 */
function taskOf(context, { all, activity, child, event, url, entity, attempts, input, id }) {
  const retry = attempts && new df.RetryOptions(10, attempts);
  if (all) return context.Task.all(all.map((step) => taskOf(context, step)));
  if (activity && retry) return context.callActivityWithRetry(activity, retry, input);
  if (activity) return context.callActivity(activity, input);
  if (child && retry) return context.callSubOrchestratorWithRetry(child, retry, input, id);
  if (child) return context.callSubOrchestrator(child, input, id);
  if (event) return context.waitForExternalEvent(event);
  if (url) return context.callHttp({ method: 'POST', url, body: input, headers: { 'x-token': 't' } });
  return context.callEntity(new df.EntityId(entity, 'key'), 'get');
}

df.app.orchestration('approval', function* ({ df: context }) {
  const deadline = new Date(context.currentUtcDateTime.getTime() + context.getInput().ms);
  const [timer, answer] = [context.createTimer(deadline), context.waitForExternalEvent('answer')];
  context.setCustomStatus('asking');
  if ((yield context.Task.any([timer, answer])) === timer) return { expired: context.currentUtcDateTime >= deadline };
  timer.cancel();
  return yield context.callActivity('echo', answer.result);
});

df.app.orchestration('collect', function* ({ df: context }) {
  const items = [...context.getInput().items, yield context.waitForExternalEvent('item')];
  if (items.length < 3) context.continueAsNew({ items });
  return items;
});
