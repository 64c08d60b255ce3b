// The commands and the console's pages for routes, endpoints, dead letters and named streams, on a real node.
'use strict';

const { assert, main, runner, test, until } = require('../node/kit');
const { done, opened, picture, withBrowser } = require('./kit_browser');

/**
 * The output of a command that must succeed.
 * @param {...string} words
 * @returns {Promise<string>}
 */
const fleetline = (...words) => runner('fleetline', { arguments: words });

/** @param {...string} words */
const json = async (...words) => JSON.parse(await fleetline(...words, '--json'));

/** @param {number} count */
const copied = (count) =>
  until(`${count} copies`, async () => (await json('stream', 'show', 'tools-out')).partitionDetails[0].nextOffset === count);

/** @param {number} count */
const deadLetters = (count) =>
  until(`${count} dead letters`, async () => (await json('dead-letter', 'list', 'tools-topic')).length === count);

/** Routes three records to a stream, and to a topic whose template refuses them. */
async function setUp() {
  for (const stream of ['tools-in', 'tools-out']) await fleetline('stream', 'create', stream, '--partitions', '1');
  await fleetline('stream', 'update', 'tools-out', '--retention', '2d');
  assert.match(await fleetline('stream', 'list'), /^tools-out +1 +2d, full at /m);
  await fleetline('endpoint', 'set', 'tools-copy', JSON.stringify({ kind: 'stream', stream: 'tools-out' }));
  await fleetline('endpoint', 'set', 'tools-topic', JSON.stringify({ kind: 'topic', topic: 'tools/${missing}' }));
  await fleetline('route', 'set', 'tools', '--stream', 'tools-in', '--endpoint', 'tools-copy,tools-topic');
  await fleetline('stream', 'produce', '--stream', 'tools-in', '--count', '3');
  await copied(3);
  await deadLetters(3);
  assert.match(await fleetline('stream', 'consume', '--stream', 'tools-out', '--max', '1'), /^0\/0 .* cli-0 /);
  assert.match(await fleetline('route', 'test'), /^tools +3 +0$/m);
  assert.match(await fleetline('route', 'list'), /^tools +Stream +tools-copy, tools-topic +enabled /m);
  assert.match(await fleetline('endpoint', 'show', 'tools-copy'), /^kind +stream$/m);
  await fleetline('endpoint', 'replay', 'tools-copy', '--since', '1h');
  await copied(6);
}

async function cleanUp() {
  await fleetline('route', 'delete', 'tools');
  for (const endpoint of ['tools-copy', 'tools-topic']) await fleetline('endpoint', 'delete', endpoint, '--yes');
  for (const stream of ['tools-in', 'tools-out']) await fleetline('stream', 'delete', stream, '--yes');
  assert.doesNotMatch(await fleetline('stream', 'list'), /tools-/);
}

test(
  'browser.console.routing',
  () =>
    withBrowser(async (browser) => {
      await setUp();
      const page = await opened(browser, (await runner('console')).split('\n')[0]);
      /** @type {(table: string, text: string) => any} */
      const row = (table, text) => page.getByRole('table', { name: table, exact: true }).locator('tbody tr', { hasText: text });
      /** @param {string} name */
      const follow = (name) => page.getByRole('link', { name, exact: true }).click();
      /** @type {(scope: any, name: string) => Promise<void>} */
      const press = (scope, name) => scope.getByRole('button', { name, exact: true }).click();
      const dialog = page.getByRole('dialog');

      await follow('Routes');
      await row('Endpoints', 'tools-copy').getByText('healthy', { exact: true }).waitFor();
      await picture(page, 'routes');
      await follow('tools');
      await press(page, 'Edit');
      await press(dialog, 'Test on the last hour');
      await dialog.getByText('3 of 3 records matched').waitFor();
      await dialog.getByLabel('Condition', { exact: true }).fill('false');
      await press(dialog, 'Save');
      await dialog.waitFor({ state: 'detached' });
      assert.strictEqual(JSON.parse(await fleetline('route', 'show', 'tools')).condition, 'false');

      const [first] = await json('dead-letter', 'list', 'tools-topic');
      await fleetline('dead-letter', 'delete', 'tools-topic', first.id);
      await deadLetters(2);
      await follow('Dead letters');
      await row('Endpoints with dead letters', 'tools-topic').getByRole('link').click();
      await row('Dead letters', 'cli-2').waitFor();
      await press(page, 'Delete all');
      await dialog.getByText('This change would discard 2 dead letters of tools-topic.').waitFor();
      await press(dialog, 'Discard');
      await page.getByText('No dead letters').waitFor();

      await follow('Named streams');
      await follow('tools-out');
      await row('Partitions', 'node').getByRole('cell', { name: '6', exact: true }).waitFor();
      await done(page);
      await cleanUp();
    }),
  'lone',
);

main();
