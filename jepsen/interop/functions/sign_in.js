// A user signs in to a Node app through the pages of `oidc-provider`. `manual.live_dashboard` does the same in a browser, under
// the app's own host name.
'use strict';

const path = require('node:path');
const { assert, expect, main, runner, test, within } = require('../node/kit');
const { browse, startIssuer } = require('../node/kit_issuer');
const { Service, started } = require('../node/kit_realtime');

const APP = 'signed-in';
const CLIENT = { client_id: APP, client_secret: 'a secret of this case' };

/**
 * A client of an app that keeps its cookies.
 * @param {string} base
 */
function visitor(base) {
  const cookies = new Map();
  return async (/** @type {string} */ route, { method = 'GET', headers = {} } = {}) => {
    const cookie = [...cookies].map((pair) => pair.join('=')).join('; ');
    const answer = await fetch(`${base}${route}`, { method, redirect: 'manual', headers: { cookie, ...headers } });
    for (const text of answer.headers.getSetCookie()) {
      const [name, value] = text.split(';')[0].split('=');
      if (value) cookies.set(name, value);
      else cookies.delete(name);
    }
    return { status: answer.status, location: answer.headers.get('location') ?? '', body: await answer.text() };
  };
}

/**
 * @param {string} name
 * @param {object} body
 */
const put = (name, body) => expect('PUT', `/hub/settings/${name}`, { body, headers: { 'If-Match': '*' } });

test(
  'functions.node.sign_in',
  async () => {
    const base = `${(await Service.of()).base}/apps/${APP}`;
    const callback = `${base}/.auth/login/aad/callback`;
    const grants = ['authorization_code', 'refresh_token'];
    const issuer = await startIssuer([{ ...CLIENT, redirect_uris: [callback], grant_types: grants }]);
    const allow = (/** @type {string} */ group) =>
      put('app-sign-in', {
        [APP]: { clientId: APP, clientSecret: CLIENT.client_secret, claim: 'groups', allow: [group], provider: 'aad' },
      });
    const send = visitor(base);
    const signIn = async () => {
      const { location } = await send('/.auth/login/aad?post_login_redirect_url=/api/user');
      const result = await within('sign in', browse(location, callback, 'anna'));
      return send(`/.auth/login/aad/callback?${new URLSearchParams(result)}`);
    };
    try {
      await put('oidc', { issuer, scopes: ['email', 'groups'] });
      await allow('managers');
      await runner('deploy', { folder: path.join(__dirname, 'apps/signed_in'), app: APP, settings: {} });
      const headers = { 'x-ms-client-principal-id': 'boss' };
      assert.strictEqual((await send('/api/negotiate', { method: 'POST', headers })).status, 401);
      assert.strictEqual((await signIn()).status, 403);

      await allow('staff');
      assert.strictEqual((await signIn()).location, `/apps/${APP}/api/user`);
      assert.strictEqual((await send('/.auth/refresh')).status, 200);
      const { type, id, username, identityProvider } = JSON.parse((await send('/api/user', { headers })).body);
      assert.deepStrictEqual([type, id, username, identityProvider], ['AppService', 'anna', 'anna@example.com', 'aad']);

      // The hub closes the SignalR connection when the session expires.
      const [me] = JSON.parse((await send('/.auth/me')).body);
      const { url, accessToken } = JSON.parse((await send('/api/negotiate', { method: 'POST', headers })).body);
      const claims = JSON.parse(Buffer.from(accessToken.split('.')[1], 'base64url').toString());
      assert.deepStrictEqual([claims['asrs.s.uid'], claims['asrs.s.aeo']], ['anna', Date.parse(me.expires_on) / 1000]);

      // It also closes the connection when all sessions are ended, and the token opens no other connection.
      const connect = () => started(url, /** @type {any} */ ({ target: 'news', token: accessToken }));
      const client = await connect();
      await runner('fleetline', { arguments: ['hub', 'end-sessions'] });
      assert.match(String(await client.closed.next('the connection closes')), /session has ended/);
      await assert.rejects(connect(), /401/);
      await signIn();
      assert.strictEqual((await send('/api/user')).status, 200);

      await send('/.auth/logout');
      assert.strictEqual((await send('/api/user')).status, 401);
      assert.match(await runner('fleetline', { arguments: ['audit'] }), /sign in to app/);
    } finally {
      await put('app-sign-in', { [APP]: { clientId: APP, allow: [], required: false } });
      await put('app-sign-in', {});
      await put('oidc', {});
    }
  },
  'tiers/node',
);

main();
