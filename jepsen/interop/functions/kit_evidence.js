// Describes the state of a function app that has not processed a record, for the failure's line in the runner's output.
'use strict';

const { execFileSync } = require('node:child_process');
const fs = require('node:fs');
const os = require('node:os');
const path = require('node:path');
const { expect, runner, within } = require('../node/kit');

const PART_TIMEOUT_MS = 30000;
const PART_LENGTH_MAX = 1200;
const LOG_LINE_LENGTH_MAX = 190;

/** @type {(app: string) => Promise<string[]>} */
async function appStatus(app) {
  const { nodes, functions } = await expect('GET', `/functions/apps/${app}`);
  const { instances, lag, invocations, failures, poison, lastError } = functions.find(({ name }) => name === 'events') ?? {};
  return [
    JSON.stringify({ instances, lag, invocations, failures, poison, lastError }),
    ...nodes.map((one) => `n${one.node} ${one.worker.slice(0, 120)} (${one.coldStarts} starts, ${one.running} calls)`),
  ];
}

/** @type {(device: string) => Promise<string[]>} */
async function storedRecords(device) {
  const records = await runner('records', { device, count: 0 });
  return [`${records.length} in partition ${records[0]?.partition}`];
}

/** The age and CPU time of the nodes and their workers show whether they were short of CPU. */
async function processTimes() {
  const nodes = (await runner('info')).processes.filter(Boolean).join(',');
  const table = execFileSync('ps', ['-o', 'comm,pid,ppid,stat,etimes,times', '--pid', nodes, '--ppid', nodes]);
  return [`load ${os.loadavg()[0]}`, ...String(table).trim().replace(/ +/g, ' ').split('\n')];
}

/** @type {(app: string) => Promise<string[]>} */
async function appLog(app) {
  const { lines } = await expect('GET', `/functions/apps/${app}/logs?tail=6`);
  const age = (atMs) => Math.round((Date.now() - atMs) / 1000);
  return lines.map(({ node, atMs, message }) => `n${node} ${age(atMs)} s ago ${message}`.slice(0, LOG_LINE_LENGTH_MAX));
}

async function nodeWarnings() {
  const folders = (await runner('info')).contexts.map((context) => path.dirname(context));
  return folders.flatMap((folder) =>
    (fs.readFileSync(`${folder}.log`, 'utf8').match(/^.*(WARN|ERROR|panicked).*$/gm) ?? [])
      .slice(-2)
      .map((line) => `${path.basename(folder)} ${line}`.slice(0, LOG_LINE_LENGTH_MAX)),
  );
}

/**
 * Never rejects: a part that cannot be read shows its error instead.
 * @type {(app: string, device: string) => Promise<string>}
 */
async function appEvidence(app, device) {
  const parts = {
    stored: storedRecords(device),
    status: appStatus(app),
    processes: processTimes(),
    'app log': appLog(app),
    'node logs': nodeWarnings(),
  };
  const texts = Object.entries(parts).map(async ([name, reading]) => {
    const lines = await within(name, reading, PART_TIMEOUT_MS).catch((error) => [String(error)]);
    return `${name}: ${lines.join('; ').slice(0, PART_LENGTH_MAX)}`;
  });
  return (await Promise.all(texts)).join(' | ');
}

module.exports = { appEvidence };
