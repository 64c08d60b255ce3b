// A dashboard on another origin: a page calls an app's `negotiate` function, and receives a device's message through
// SignalR. The app is deployed from a zip file, and is called at its own host name.
'use strict';

const { execFileSync } = require('node:child_process');
const { once } = require('node:events');
const http = require('node:http');
const path = require('node:path');
const tls = require('node:tls');
const { APPS, commonFolder, sendJson } = require('../functions/kit_apps');
const { assert, main, newDevice, runner, test, within } = require('../node/kit');
const devices = require('../node/kit_device');
const { Service } = require('../node/kit_realtime');
const { done, opened, withBrowser } = require('./kit_browser');

const APP = 'dashboard';

/**
 * Serves an empty page on a new origin, and returns that origin.
 * @returns {Promise<string>}
 */
async function newOrigin() {
  const server = http.createServer((_, response) => response.setHeader('Content-Type', 'text/html').end('<!doctype html>'));
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  return `http://127.0.0.1:${/** @type {import('node:net').AddressInfo} */ (server.address()).port}`;
}

/**
 * Fails unless the hub shows a certificate from its CA for this name. The browser doesn't know that CA.
 * @param {URL} hub
 * @param {string} servername
 */
async function verifyCertificate(hub, servername) {
  const socket = tls.connect({ host: '127.0.0.1', port: Number(hub.port || 443), servername });
  await within('the handshake', once(socket, 'secureConnect')).finally(() => socket.destroy());
}

/**
 * Runs in the page. With its default options, the client sends credentials and its own headers.
 * @param {string} url
 * @returns {Promise<void>}
 */
function connect(url) {
  const { signalR } = /** @type {any} */ (window);
  const connection = new signalR.HubConnectionBuilder().withUrl(url).build();
  connection.on('said', (/** @type {{ say: string }} */ record) => document.body.append(record.say));
  return connection.start();
}

/**
 * @param {object} browser
 * @param {string} origin
 */
async function dashboardAt(browser, origin) {
  const page = await opened(browser, origin);
  await page.addScriptTag({ path: path.join(require.resolve('@microsoft/signalr'), '../../browser/signalr.min.js') });
  return page;
}

test(
  'browser.dashboard',
  async () => {
    const [allowed, other] = [await newOrigin(), await newOrigin()];
    const archive = path.join(commonFolder(), 'app.zip');
    execFileSync('python3', ['-m', 'zipfile', '--create', archive, APPS.node.folder]);
    const cors = { CORS_ALLOWED_ORIGINS: JSON.stringify([allowed]), CORS_SUPPORT_CREDENTIALS: 'true' };
    await runner('deploy', { folder: archive, app: APP, settings: { DEVICES: APP, REALTIME_HUB: APP, ...cors } });
    const hub = new URL((await Service.of()).base);
    await verifyCertificate(hub, `${APP}.${hub.hostname}`);
    await assert.rejects(verifyCertificate(hub, `${APP}.other.localhost`), { code: 'ERR_TLS_CERT_ALTNAME_INVALID' });

    await withBrowser(async (browser) => {
      const url = `https://${APP}.${hub.host}/api?user=me`;
      const page = await dashboardAt(browser, allowed);
      await page.evaluate(connect, url);
      await sendJson(await devices.opened(await newDevice(APP)), { say: '21 degrees' });
      await page.getByText('21 degrees').waitFor();
      await done(page);
      await assert.rejects((await dashboardAt(browser, other)).evaluate(connect, url), /Failed to fetch/);
    });
    assert.match(await runner('functions', { arguments: ['logs', APP] }), /not in the app setting CORS_ALLOWED_ORIGINS/);

    await runner('functions', { arguments: ['delete', APP, '--yes'] });
    await assert.rejects(verifyCertificate(hub, `${APP}.${hub.hostname}`), { code: 'ERR_TLS_CERT_ALTNAME_INVALID' });
  },
  'tiers/node',
);

main();
