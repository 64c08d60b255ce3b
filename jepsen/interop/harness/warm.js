// Runs cases one after the other in one process of Node: packages are loaded once, not once a case.
//
// Started by `interpreters.py`, as `node warm.js`. A line of JSON on standard input runs a case (`{name, file, log}`), one
// on standard output tells how it ended, and whether this process may have another one. The end of standard input ends
// it. With `--list FILE…` it only prints a line `NAME KIND FILE` for each case.
//
// Invariant: a case finds nothing of the one before it but loaded packages. Who leaves a socket, a timer or a child
// behind, or fails, was the last one of its process.
'use strict';

const { AsyncLocalStorage } = require('node:async_hooks');
const fs = require('node:fs');
const readline = require('node:readline');
const kit = require('../node/kit');

// How often to look whether sockets that a case has closed are gone, with a pause between.
const LOOKS = 20;
const LOOK_MS = 10;
// A client whose node was killed may never finish closing. Its process is then not reused.
const CLOSE_MS = 2000;
// The case that some code belongs to: what an earlier one left may fail late.
const belongs = new AsyncLocalStorage();

// Files end with `main()`, which runs the case that a person has named.
kit.main = () => {};

const tell = (told) => fs.writeSync(1, `${JSON.stringify(told)}\n`);
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/// Whether nothing is open but standard input.
async function isClean() {
  for (let look = 0; look < LOOKS; look += 1) {
    await pause(LOOK_MS);
    if (process.getActiveResourcesInfo().filter((kind) => kind !== 'PipeWrap').length === 0) return true;
  }
  return false;
}

/// Closes the clients that a case has left open. Gives whether they all closed in time.
function closeClients() {
  const closing = Promise.allSettled(kit.closers.splice(0).map(async (close) => close()));
  return kit.within('closing', closing, CLOSE_MS).then(
    () => true,
    () => false,
  );
}

/// Output goes to the log of the case, from the first one on.
let output;
function writeTo(log) {
  if (output !== undefined) fs.closeSync(output);
  output = fs.openSync(log, 'w');
  for (const stream of [process.stdout, process.stderr])
    stream.write = (text, encoding, done = encoding) => {
      fs.writeSync(output, text);
      if (typeof done === 'function') process.nextTick(done);
      return true;
    };
}

async function run({ name, file, log }) {
  writeTo(log);
  const before = process.cpuUsage();
  const used = () => {
    const { user, system } = process.cpuUsage(before);
    return (user + system) / 1e6;
  };
  let hasPassed = false;
  const failed = (error) => {
    if (hasPassed || belongs.getStore() !== name) {
      console.error('left by an earlier case:', error);
      return;
    }
    console.log(kit.reason(error));
    tell({ name, code: 1, cpu_s: used(), again: false });
    process.exit(1);
  };
  for (const event of ['uncaughtException', 'unhandledRejection']) process.removeAllListeners(event).on(event, failed);
  await belongs.run(name, async () => {
    try {
      require(file);
      await kit.cases.get(name).run();
    } catch (error) {
      failed(error);
    }
  });
  hasPassed = true;
  const again = (await closeClients()) && (await isClean());
  if (!again) console.log('left behind:', ...process.getActiveResourcesInfo());
  tell({ name, code: 0, cpu_s: used(), again });
  if (!again) process.exit(0);
}

function list(files) {
  const known = new Set();
  for (const file of files) {
    require(file);
    for (const [name, { kind }] of kit.cases) {
      if (!known.has(name)) console.log(name, kind, file);
      known.add(name);
    }
  }
}

if (process.argv[2] === '--list') list(process.argv.slice(3));
else
  readline
    .createInterface({ input: process.stdin })
    .on('line', (line) => {
      const asked = JSON.parse(line);
      if (asked.end) process.exit(1);
      run(asked);
    })
    .on('close', () => process.exit(1));
