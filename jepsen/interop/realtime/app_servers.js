// SignalR's default mode: an unmodified ASP.NET Core app on two servers, with JavaScript and .NET clients, on three nodes.
'use strict';

const { once } = require('node:events');
const { assert, main, runner, test, until, within } = require('../node/kit');
const { Service, fresh } = require('../node/kit_realtime');
const { AppServer, DotnetClients, JavaScriptClients } = require('./kit_app_servers');

/** @typedef {InstanceType<typeof import('./kit_app_servers').Client>} Client */

// It leads to the first node, and to the second node once the first is killed.
const LOAD_BALANCER = 'https://localhost';
const VARIANTS = ['ws.json', 'ws.msgpack', 'sse.json', 'poll.json', 'poll.msgpack'];

/**
 * Calls a hub method with a new text, which must be the next message of each recipient. If another client gets it too, a
 * later check fails.
 * @param {Client[]} recipients
 * @param {Client} sender
 * @param {string} method
 * @param {(string | string[])[]} args
 * @returns {Promise<void>}
 */
async function reaches(recipients, sender, method, ...args) {
  const text = fresh(`${method} ü€ `);
  await within(text, sender.invoke(method, ...args, text));
  for (const client of recipients) assert.strictEqual(await client.message.next(`${text} at ${client.name}`), text);
}

/**
 * Uses every feature of the app.
 * @param {InstanceType<typeof AppServer>[]} servers
 * @param {Client[]} clients
 * @returns {Promise<void>}
 */
async function exercise(servers, clients) {
  const long = 'x'.repeat(30000);
  for (const client of clients) {
    const { user, roles, path, address } = await within('Who', client.invoke('Who'));
    assert.deepStrictEqual([user, roles, path, address], [client.name, ['reader', 'writer'], '/chat', '127.0.0.1']);
    assert.strictEqual(await within('Echo', client.invoke('Echo', long)), long);
    await reaches(clients, client, 'ToAll');
    for (const server of servers) {
      const answer = await within(`the result of ${client.name}`, fetch(`${server.url}/ask/${client.id}`));
      assert.strictEqual(await answer.text(), `why ${client.name}`);
    }
  }
  const [first, ...others] = clients;
  const some = clients.slice(3, 8);
  const [ids, users, group] = [some.map(({ id }) => id), some.map(({ name }) => name), fresh('room')];
  await reaches(others, first, 'ToOthers');
  await reaches(some, first, 'ToClients', ids);
  await reaches(some, first, 'ToUsers', users);
  await reaches([first], some[0], 'ToUser', first.name);
  for (const client of some) await within('Join', client.invoke('Join', group));
  await reaches(some, first, 'ToGroup', group);
  await reaches(some.slice(1), some[0], 'ToOthersInGroup', group);
  await within('Leave', some[0].invoke('Leave', group));
  await reaches(some.slice(1), first, 'ToGroups', ['empty', group]);
  await reaches(clients, first, 'ToAll');
}

/** @returns {Promise<void>} */
async function defaultMode() {
  const [second, third] = [await Service.of(1), await Service.of(2)];
  const ApplicationName = fresh('app');
  const key = `AccessKey=${second.key};Version=1.0;`;
  // No client starts on its app server's node. The first node has one app server, and the other server's clients.
  const servers = [
    new AppServer({ ApplicationName, ConnectionString: `Endpoint=${LOAD_BALANCER};ClientEndpoint=${third.base};${key}` }),
    new AppServer({
      ApplicationName,
      ConnectionString: `Endpoint=${second.base};ClientEndpoint=${LOAD_BALANCER};${key}`,
      ServerStickyMode: 'Required',
    }),
  ];
  const libraries = { js: new JavaScriptClients(), net: new DotnetClients() };
  try {
    const [redirect] = await Promise.all(servers.map((server) => server.redirect()));
    /** @type {Client[]} */
    const clients = [];
    for (const [language, library] of Object.entries(libraries)) {
      for (const variant of VARIANTS) {
        const [transport, protocol] = variant.split('.');
        const name = `${language}.${variant}`;
        const url = `${servers[clients.length % 2].url}/chat?user=${name}`;
        clients.push(await within(name, library.start(name, { url, transport, protocol })));
      }
    }
    await exercise(servers, clients);

    await runner('target', { node: 1 });
    await runner('kill', { node: 0 });
    await servers[0].redirect();
    for (const client of clients) {
      await until(`${client.name} is connected again`, () => within('Echo', client.invoke('Echo', 'x')).catch(() => false));
    }
    await exercise(servers, clients);

    const news = { target: 'message', arguments: ['REST'] };
    assert.strictEqual(await third.rest('POST', `hubs/${ApplicationName}_chat/:send`, news), 202);
    for (const client of clients) assert.strictEqual(await client.message.next(`REST at ${client.name}`), 'REST');

    // The hub aborts the connection, possibly before it answers the call.
    const [kicked, witness] = clients;
    await within('Kick', Promise.allSettled([kicked.invoke('Kick')]));
    await kicked.closed.next('the end of the kicked client');
    await until('OnDisconnectedAsync', () => witness.left.items.includes(kicked.id));

    for (const server of servers) {
      server.process.kill('SIGTERM');
      assert.deepStrictEqual(await within('the app stops', once(server.process, 'exit')), [0, null]);
    }
    const headers = { Authorization: `Bearer ${redirect.accessToken}` };
    const refused = await fetch(`${third.base}/client/negotiate?hub=${ApplicationName}_chat`, { method: 'POST', headers });
    assert.match(`${refused.status} ${await refused.text()}`, /^503 .*no app server/);
  } finally {
    for (const child of [...servers, libraries.net]) child.process.kill('SIGKILL');
    await libraries.js.stop();
  }
}

test('dotnet.cluster.signalr.default_mode', defaultMode, 'cluster');

main();
