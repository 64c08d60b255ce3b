// Repairs failed workflow runs from the console, and counts the tickets and approval mails that a real node sends.
'use strict';

const { once } = require('node:events');
const http = require('node:http');
const net = require('node:net');
const readline = require('node:readline');
const { text } = require('node:stream/consumers');
const { Inbox, assert, expect, main, runner, test, until } = require('../node/kit');
const { DESKTOP, PHONE, done, fits, opened, picture, withBrowser } = require('./kit_browser');

/** @typedef {any} Page */

const APP = '/workflows/console-repairs';
const WORKFLOW = `${APP}/overheat`;
const INCIDENTS = 3;

/** @type {(page: Page, name: string) => any} */
const control = (page, name) => page.getByRole('button', { name, exact: true });
/** @type {(page: Page, name: string) => any} */
const field = (page, name) => page.getByLabel(name, { exact: true });
/** @type {(page: Page, path: string) => Promise<void>} */
const go = (page, path) => page.evaluate((/** @type {string} */ hash) => { location.hash = hash; }, `#${path}`);
/** @type {(page: Page) => any} */
const rows = (page) => page.getByRole('table', { name: 'Runs' }).locator('tbody tr');
/** @type {(query: string) => Promise<any[]>} */
const runs = async (query) => (await expect('GET', `${WORKFLOW}/runs?${query}`)).value;

/** @type {(server: net.Server) => Promise<number>} */
async function listen(server) {
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  return /** @type {net.AddressInfo} */ (server.address()).port;
}

/**
 * A ticket system. It adds the path and the body of each request to `received`.
 * @param {string[]} received
 */
const ticketServer = (received) => http.createServer(async (request, response) => {
  received.push(`${request.url} ${await text(request)}`);
  response.writeHead(201, { 'content-type': 'application/json' }).end(JSON.stringify({ key: `PLANT-${received.length}` }));
});

/**
 * An SMTP server that accepts every mail, and decodes it from quoted-printable.
 * @param {InstanceType<typeof Inbox>} mails
 */
const mailServer = (mails) => net.createServer((socket) => {
  /** @type {string[] | null} */
  let lines = null;
  socket.write('220 mail\r\n');
  readline.createInterface({ input: socket, crlfDelay: Infinity }).on('error', () => socket.destroy()).on('line', (line) => {
    if (lines && line !== '.') return lines.push(line);
    if (lines) mails.put(lines.join('\n').replaceAll('=\n', '').replaceAll('=3D', '='));
    lines = line === 'DATA' ? [] : null;
    return socket.write(lines ? '354 go on\r\n' : '250 OK\r\n');
  });
});

/**
 * A ticket, an approval, a command, and a comment whose expression has a mistyped field.
 * @param {number} port
 */
function definition(port) {
  /** @type {(path: string, body: string, earlier?: string) => object} */
  const post = (path, body, earlier) =>
    ({ type: 'Http', inputs: { method: 'POST', uri: `http://127.0.0.1:${port}${path}`, body }, runAfter: earlier ? { [earlier]: ['Succeeded'] } : {} });
  const Message = { To: 'ops@example.com', Subject: "@body('Open_ticket').key", Options: 'Approve, Reject' };
  const question = { host: { connection: { referenceName: 'office365' } }, path: '/approvalmail/$subscriptions', body: { NotificationUrl: '@{listCallbackUrl()}', Message } };
  return {
    triggers: { Start: { type: 'Request' } },
    actions: {
      Open_ticket: post('/tickets', 'too hot'),
      Ask: { type: 'ApiConnectionWebhook', inputs: question, runAfter: { Open_ticket: ['Succeeded'] } },
      Approved: {
        type: 'If',
        expression: "@equals(body('Ask').SelectedOption, 'Approve')",
        runAfter: { Ask: ['Succeeded'] },
        actions: { Shut_down: post('/commands', "@body('Open_ticket').key"), Comment: post('/comments', "@body('Open_ticket').kye", 'Shut_down') },
      },
    },
  };
}

/** @param {InstanceType<typeof Inbox>} mails */
async function failAfterApproval(mails) {
  await runner('rest', { method: 'POST', path: `${WORKFLOW}/triggers/Start/run` });
  const link = new URL(/^Approve <(\S+)>/m.exec(await mails.next('the approval mail'))[1]);
  await runner('rest', { method: 'POST', path: link.pathname + link.search, policy: null });
  await until('the run has ended', async () => (await runs('status=Live')).length === 0);
}

/** @param {Page} page */
async function correctTheStep(page) {
  await go(page, `${WORKFLOW}/edit`);
  await page.getByRole('button', { name: /^Comment: / }).click();
  await field(page, 'Body').fill("@body('Open_ticket').key");
  await control(page, 'Save').click();
  await page.getByText(/^Saved as version/).waitFor();
}

/** @type {(page: Page, definition: string) => Promise<void>} */
async function resubmitFromFailedStep(page, definition) {
  await control(page, 'Resubmit from here').click();
  await page.getByRole('radio', { name: definition }).check();
  await picture(page, 'repair-dialog');
  await control(page.locator('.dialog'), 'Resubmit').click();
  await page.locator('.dialog').waitFor({ state: 'detached' });
}

/** @param {Page} page */
async function repairOneRun(page) {
  await go(page, WORKFLOW);
  await rows(page).filter({ hasText: /Comment: .*kye/ }).first().getByRole('link').click();
  await control(page, 'Comment: Failed').waitFor();
  const failed = new URL(page.url()).hash.slice(1);
  await correctTheStep(page);
  await go(page, failed);
  // The run's own definition repeats the mistake.
  await resubmitFromFailedStep(page, "This run's definition");
  await page.getByText('Predecessor').waitFor();
  await control(page, 'Comment: Failed').waitFor();
  await resubmitFromFailedStep(page, 'The current version');
  await control(page, 'Comment: Succeeded').waitFor();
  const repaired = page.url().split('/').at(-1);
  await page.getByRole('region', { name: 'Run', exact: true }).getByRole('link').click();
  await page.getByRole('link', { name: repaired }).waitFor();
  await picture(page, 'repair-links');
}

/** @param {Page} page */
async function repairTheOthers(page) {
  await go(page, WORKFLOW);
  await until('all runs are listed', async () => (await rows(page).count()) === INCIDENTS + 2);
  await picture(page, 'repair-list');
  await page.setViewportSize(PHONE);
  await fits(page);
  await picture(page, 'repair-list-phone');
  await page.setViewportSize(DESKTOP);
  await field(page, 'Status').selectOption('Failed, still open');
  await until('only the open failures are listed', async () => (await rows(page).count()) === INCIDENTS - 1);
  for (const [from, outcome] of [['Comment', 'Started 2 new runs. Skipped 2 runs'], ['', 'Started 0 new runs. Skipped 4 runs']]) {
    await control(page, 'Resubmit failed runs').click();
    await field(page, 'From step').selectOption(from);
    await page.getByText('with a successor will be skipped').waitFor();
    if (from) await picture(page, 'repair-bulk');
    await control(page.locator('.dialog'), 'Resubmit').click();
    await page.getByText(outcome).waitFor();
    await control(page, 'Done').click();
  }
  await page.getByText('No runs found').waitFor();
}

test(
  'browser.console.repairs',
  () =>
    withBrowser(async (browser) => {
      const received = [], mails = new Inbox();
      const connection = { kind: 'smtp', host: '127.0.0.1', port: await listen(mailServer(mails)), security: 'none', from: 'hub@example.com' };
      await expect('PUT', `${APP}/$connections/office365`, { body: connection });
      await expect('PUT', WORKFLOW, { body: { properties: { definition: definition(await listen(ticketServer(received))) } } });
      for (let count = 0; count < INCIDENTS; count += 1) await failAfterApproval(mails);
      const earlier = received.length;
      assert.strictEqual(earlier, 2 * INCIDENTS, 'each run has opened a ticket and sent a command');

      const page = await opened(browser, (await runner('console')).split('\n')[0]);
      await page.getByRole('link', { name: 'Workflows', exact: true }).click();
      await repairOneRun(page);
      await repairTheOthers(page);
      await until('each incident is repaired', async () => (await runs('status=Succeeded')).length === INCIDENTS);
      assert.deepStrictEqual(received.slice(earlier).sort(), ['/comments PLANT-1', '/comments PLANT-3', '/comments PLANT-5']);
      assert(mails.empty, 'an approval was requested again');
      await done(page);
      await expect('DELETE', APP);
    }),
  'lone',
);

main();
