// Links that break under `@microsoft/signalr`: a relay before the node's HTTPS port cuts them, or their key is revoked.
'use strict';

const { randomBytes } = require('node:crypto');
const { Inbox, assert, main, runner, test, until, within } = require('../node/kit');
const { PROTOCOLS, Service, TRANSPORTS, fresh, signalr, started } = require('../node/kit_realtime');
const { change, upstream } = require('./kit_upstream');

const RELAYED = 'relayed';
const RELAY = { relay: 'https' };
const message = (...args) => ({ target: 'news', arguments: args });

/// The service by itself, and as clients behind the relay see it.
async function services() {
  const direct = await Service.of();
  const host = new URL(direct.base).hostname;
  return { direct, relayed: new Service(`Endpoint=https://${host};AccessKey=${direct.key};Version=1.0;`) };
}

for (const [via, transport] of Object.entries(TRANSPORTS)) {
  test(
    `realtime.node.reconnect.${via}`,
    async () => {
      const { direct, relayed } = await services();
      const hub = fresh('h');
      const back = new Inbox();
      const adapt = (builder) => builder.withAutomaticReconnect([0, 100, 500, 1000, 5000]);
      const client = await relayed.client(hub, { user: 'u', transport, adapt });
      const before = client.connection.connectionId;
      client.connection.onreconnected(back.put);
      assert((await runner('cut', RELAY)) > 0);
      const id = await back.next('it is back');
      assert.notStrictEqual(id, before);
      // A new connection of the same user, at once a member.
      assert.strictEqual(await direct.rest('POST', `hubs/${hub}/users/u/:send`, message('again')), 202);
      assert.deepStrictEqual(await client.inbox.next('news'), ['again']);
      await until('the old one is gone', async () => {
        return (await direct.rest('HEAD', `hubs/${hub}/connections/${before}`)) === 404;
      });
    },
    RELAYED,
  );
}

for (const protocol of Object.keys(PROTOCOLS)) {
  test(
    `realtime.node.stateful.${protocol}`,
    async () => {
      const { direct, relayed } = await services();
      const hub = fresh('h');
      const heard = [];
      await upstream(direct, hub, { say: (n) => heard.push(n) });
      const adapt = (builder) => builder.withStatefulReconnect();
      const transport = signalr.HttpTransportType.WebSockets;
      const client = await relayed.client(hub, { transport, protocol, adapt });
      const { connection, inbox, closed } = client;
      const id = connection.connectionId;
      const where = `hubs/${hub}/connections/${id}/:send`;
      const send = async (n) => assert.strictEqual(await direct.rest('POST', where, message(n)), 202);
      let [sent, said] = [0, 0];
      for (let round = 0; round < 3; round += 1) {
        // On both sides, before the link breaks and while it is away: each comes once, in order.
        for (let n = 0; n < 10; n += 1) await send(sent++);
        const calls = Array.from({ length: 5 }, () => connection.send('say', said++));
        await runner('pause', RELAY);
        assert((await runner('cut', RELAY)) > 0);
        for (let n = 0; n < 10; n += 1) await send(sent++);
        calls.push(...Array.from({ length: 5 }, () => connection.send('say', said++)));
        await runner('release');
        await within('calls', Promise.all(calls));
        for (let n = sent - 20; n < sent; n += 1) assert.deepStrictEqual(await inbox.next(`message ${n}`), [n]);
        await until('all calls', () => heard.length === said);
      }
      assert.deepStrictEqual(heard, Array.from({ length: said }, (_, n) => n));
      assert(inbox.empty && closed.empty);
      assert.strictEqual(connection.connectionId, id);
    },
    RELAYED,
  );
}

// Other cases share this hub and its primary key, so only the secondary key changes.
test('realtime.node.revoked_key', async () => {
  const service = await Service.of();
  const hub = fresh('h');
  const newSecondary = async () => {
    const secondary = randomBytes(32).toString('base64');
    await change('accessKeys', (keys) => ({ ...keys, secondary }));
    return secondary;
  };
  const revoked = service.token(service.url(hub), {}, await newSecondary());
  const [kept, lost, returning] = [[], [], []];
  let token = revoked;
  for (const transport of Object.values(TRANSPORTS)) {
    const retry = (builder) => builder.withAutomaticReconnect([0, 100]);
    kept.push(await service.client(hub, { transport }));
    lost.push(await started(service.url(hub), { transport, target: 'news', token: revoked, adapt: retry }));
    const adapt = (builder) => retry(builder).withUrl(service.url(hub), { accessTokenFactory: () => token });
    const client = { ...(await started(service.url(hub), { transport, target: 'news', adapt })), back: new Inbox() };
    client.connection.onreconnected(client.back.put);
    returning.push(client);
  }
  token = service.clientToken(hub);
  await newSecondary();
  for (const client of lost) await client.closed.next('the client with the old token gives up');
  for (const client of returning) await client.back.next('the client with a new token is back');
  assert.strictEqual(await service.rest('POST', `hubs/${hub}/:send`, message('after')), 202);
  for (const client of [...kept, ...returning]) assert.deepStrictEqual(await client.inbox.next('news'), ['after']);
  assert(lost.every((client) => client.inbox.empty));
});

main();
