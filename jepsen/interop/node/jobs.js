// Scheduled jobs with `azure-iothub` (Node), on one node and while a leader is killed.
'use strict';

const { randomUUID } = require('node:crypto');
const { JobClient } = require('azure-iothub');
const { WAIT_MS, assert, expect, hub, main, newDevice, rejected, runner, test, until, within } = require('./kit');
const { opened } = require('./kit_device');

const HOUR_S = 3600;
const REBOOT = { methodName: 'reboot', payload: { delay: 1 }, responseTimeoutInSeconds: WAIT_MS / 1000 };

const newClient = () => JobClient.fromConnectionString(hub().connectionStrings.service);

/// The SDK resolves with the job in `jobStatus`.
const read = async (jobs, id) => (await jobs.getJob(id)).jobStatus;

/// Waits until a job satisfies a condition, and returns the job. Statistics are missing while a partition has no leader.
const reaches = (jobs, id, what, holds) =>
  until(`job ${id}: ${what}`, async () => {
    const job = await read(jobs, id).catch((error) => {
      if (error.name !== 'ServiceUnavailableError') throw error;
    });
    return job?.deviceJobStatistics && holds(job, job.deviceJobStatistics) && job;
  });

const completed = (jobs, id) => reaches(jobs, id, 'completed', (job) => job.status === 'completed');

/// Connects a device that answers `reboot` after `startMs`, and records the payloads in `calls`.
async function listening(identity, calls, startMs = 0) {
  const device = await opened(identity);
  await new Promise((resolve) => setTimeout(resolve, startMs));
  device.onDeviceMethod('reboot', (request, response) => {
    calls.push(request.payload);
    response.send(200, { ok: true }, () => {});
  });
  return device;
}

test('service.node.jobs', async () => {
  const identities = [await newDevice('js-job'), await newDevice('js-job')];
  const condition = `deviceId IN [${identities.map(({ deviceId }) => `'${deviceId}'`)}]`;
  const jobs = newClient();
  const [twinJob, methodJob, laterJob] = [randomUUID(), randomUUID(), randomUUID()];

  const patch = { etag: '*', tags: { site: 'b' }, properties: { desired: { interval: 60 } } };
  await jobs.scheduleTwinUpdate(twinJob, condition, patch, new Date(), HOUR_S);
  assert.strictEqual((await completed(jobs, twinJob)).deviceJobStatistics.succeededCount, 2);
  const twin = await expect('GET', `/twins/${identities[1].deviceId}`);
  assert.deepStrictEqual([twin.tags, twin.properties.desired.interval], [{ site: 'b' }, 60]);

  // The second device connects only after the job has found it offline.
  const calls = [];
  const devices = [await listening(identities[0], calls)];
  await jobs.scheduleDeviceMethod(methodJob, condition, REBOOT, new Date(), HOUR_S);
  await reaches(jobs, methodJob, 'one device waits', (_, counts) => counts.succeededCount && counts.pendingCount);
  devices.push(await listening(identities[1], calls));
  assert.strictEqual((await completed(jobs, methodJob)).deviceJobStatistics.succeededCount, 2);
  assert.deepStrictEqual(calls, [REBOOT.payload, REBOOT.payload]);

  const tomorrow = new Date(Date.now() + 24 * HOUR_S * 1000);
  await jobs.scheduleTwinUpdate(laterJob, condition, patch, tomorrow, HOUR_S);
  assert.strictEqual((await read(jobs, laterJob)).status, 'scheduled');
  assert.strictEqual((await jobs.cancelJob(laterJob)).jobStatus.status, 'cancelled');
  const listed = [];
  for (const query = jobs.createQuery('scheduleUpdateTwin', undefined, 1); query.hasMoreResults; ) {
    listed.push(...(await query.next(query.continuationToken)).result.map((job) => job.jobId));
  }
  const own = listed.filter((id) => [twinJob, methodJob, laterJob].includes(id));
  assert.deepStrictEqual(own.sort(), [twinJob, laterJob].sort());
  const invalid = jobs.scheduleTwinUpdate(randomUUID(), 'colour = 1', patch, new Date(), HOUR_S);
  await rejected('an invalid condition', invalid, 'ArgumentError');
  for (const device of devices) await within('close', device.close());
});

test('service.node.jobs_for_a_slow_app', async () => {
  // The first call leaves a persistent session that listens for methods.
  const identity = await newDevice('js-slow');
  const [jobs, calls] = [newClient(), []];
  for (const startMs of [0, 2000]) {
    const id = randomUUID();
    await jobs.scheduleDeviceMethod(id, `deviceId = '${identity.deviceId}'`, REBOOT, new Date(), HOUR_S);
    await reaches(jobs, id, 'the device waits', (_, counts) => counts.pendingCount);
    const device = await listening(identity, calls, startMs);
    assert.strictEqual((await completed(jobs, id)).deviceJobStatistics.succeededCount, 1);
    await within('close', device.close());
  }
  assert.strictEqual(calls.length, 2);
});

test('service.node.jobs_for_an_app_that_keeps_its_client', async () => {
  // The SDK subscribes only on the first connection.
  const identity = await newDevice('js-keep');
  const [jobs, calls] = [newClient(), []];
  const device = await listening(identity, calls);
  for (let wake = 0; wake < 3; wake += 1) {
    const id = randomUUID();
    await jobs.scheduleDeviceMethod(id, `deviceId = '${identity.deviceId}'`, REBOOT, new Date(), HOUR_S);
    // Each wake is short. A slow machine needs more of them.
    await until('a call within a short wake', async () => {
      await within('open', device.open());
      await new Promise((resolve) => setTimeout(resolve, 3000));
      await within('close', device.close());
      if (calls.length > wake) return true;
      await reaches(jobs, id, 'the device waits', (_, counts) => counts.pendingCount);
      return false;
    });
    assert.strictEqual((await completed(jobs, id)).deviceJobStatistics.succeededCount, 1);
  }
  assert.strictEqual(calls.length, 3);
});

test('service.node.jobs_call_a_busy_app_once', async () => {
  const identity = await newDevice('js-busy');
  const [jobs, calls] = [newClient(), []];
  for (let wake = 0; wake < 2; wake += 1) {
    const id = randomUUID();
    await jobs.scheduleDeviceMethod(id, `deviceId = '${identity.deviceId}'`, REBOOT, new Date(), HOUR_S);
    await reaches(jobs, id, 'the device waits', (_, counts) => counts.pendingCount);
    const device = await opened(identity);
    // The call waits in the socket while the app blocks. It then finds the handler, although it was sent before the subscription.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000);
    device.onDeviceMethod('reboot', (request, response) => {
      calls.push(request.payload);
      setTimeout(() => response.send(200, {}, () => {}), 2000);
    });
    assert.strictEqual((await completed(jobs, id)).deviceJobStatistics.succeededCount, 1);
    await within('close', device.close());
  }
  assert.strictEqual(calls.length, 2);
});

test(
  'cluster.service.jobs',
  async () => {
    const run = randomUUID();
    const ids = Array.from({ length: 60 }, (_, number) => `job-${run}-${number}`);
    // Jobs are stored in the partition of the key "fleet". The runner finds a partition by a device in it.
    await expect('PUT', '/devices/fleet', { body: {} });
    const leader = await runner('leader', { device: 'fleet' });
    await runner('target', { node: (leader + 1) % (await runner('info')).nodes });
    await expect('POST', '/devices', { body: ids.map((id) => ({ id, importMode: 'create', tags: { run } })) });
    const offline = await newDevice('js-job-failover');
    const jobs = newClient();

    // The node that stores the jobs dies while one job changes twins, and another job waits for a device.
    await jobs.scheduleDeviceMethod(`m-${run}`, `deviceId = '${offline.deviceId}'`, REBOOT, new Date(), HOUR_S);
    await reaches(jobs, `m-${run}`, 'the device waits', (_, counts) => counts.pendingCount);
    const updateTwin = { properties: { desired: { interval: 60 } } };
    const queryCondition = `tags.run = '${run}'`;
    const body = { type: 'scheduleUpdateTwin', queryCondition, updateTwin, maxDevicesPerSecond: 15 };
    await expect('PUT', `/jobs/v2/t-${run}`, { body });
    const before = await reaches(jobs, `t-${run}`, 'begun', (_, counts) => counts.succeededCount);
    await runner('kill', { node: leader });
    console.log('killed after', before.deviceJobStatistics);

    assert.strictEqual((await completed(jobs, `t-${run}`)).deviceJobStatistics.succeededCount, ids.length);
    const query = `SELECT * FROM devices WHERE ${queryCondition}`;
    const twins = await expect('POST', '/devices/query', { body: { query } });
    const versions = twins.map((twin) => twin.properties.desired.$version);
    assert.deepStrictEqual(versions, Array(ids.length).fill(2), 'each twin was changed once');
    const calls = [];
    const device = await listening(offline, calls);
    assert.strictEqual((await completed(jobs, `m-${run}`)).deviceJobStatistics.succeededCount, 1);
    assert.deepStrictEqual(calls, [REBOOT.payload]);
    await within('close', device.close());
  },
  'cluster',
);

main();
