// Chromium's headless shell (Debian's package), driven by `playwright-core`. Used by the files in this folder.
'use strict';

const fs = require('node:fs');
const path = require('node:path');
const { chromium } = require('playwright-core');
const { WAIT_MS, assert, until } = require('../node/kit');

const DESKTOP = { width: 1440, height: 900 };
const PHONE = { width: 390, height: 844 };
const ARGUMENTS = [
  '--no-sandbox',
  '--disable-gpu',
  '--disable-quic',
  '--no-first-run',
  '--disable-background-networking',
  '--disable-component-update',
  '--disable-sync',
  // Pages of one address speak to another on this machine.
  '--disable-features=LocalNetworkAccessChecks,PrivateNetworkAccessRespectPreflightResults',
];
// With a folder in INTEROP_SCREENSHOTS, cases leave pictures there.
const PICTURES = process.env.INTEROP_SCREENSHOTS;

/// A browser for as long as `work` takes.
async function withBrowser(work) {
  const browser = await chromium.launch({
    timeout: WAIT_MS,
    executablePath: process.env.CHROMIUM || '/usr/bin/chromium-headless-shell',
    args: ARGUMENTS,
  });
  try {
    return await work(browser);
  } finally {
    await browser.close();
  }
}

/// A page whose script errors count: `problems` has to be empty at the end.
async function opened(browser, address, { viewport = DESKTOP, colorScheme = 'dark' } = {}) {
  const phone = viewport === PHONE;
  const context = await browser.newContext({
    viewport,
    colorScheme,
    // Gliding costs most of a processor where there is no graphics card.
    reducedMotion: 'reduce',
    deviceScaleFactor: phone ? 2 : 1,
    hasTouch: phone,
    // The authority of the hub is in no browser's list.
    ignoreHTTPSErrors: true,
  });
  context.setDefaultTimeout(WAIT_MS);
  const page = await context.newPage();
  page.problems = [];
  page.on('pageerror', (error) => page.problems.push(error.message));
  page.on('console', (message) => {
    // The browser says only that there was one; which it was comes below.
    const isRefusal = message.text().startsWith('Failed to load resource');
    if (message.type() === 'error' && !isRefusal) page.problems.push(message.text());
  });
  page.on('response', (answer) => {
    const request = answer.request();
    const asksToDiscard = answer.headers()['fleetline-error-cause'] === 'would-discard';
    if (answer.status() >= 400 && !asksToDiscard) page.problems.push(`${answer.status()} ${request.method()} ${request.url()}`);
  });
  await page.goto(address);
  return page;
}

async function picture(page, name) {
  if (PICTURES) await page.screenshot({ path: path.join(PICTURES, `${name}.png`) });
}

async function done(page) {
  assert.deepStrictEqual(page.problems, []);
  await page.context().close();
}

/// What the page of the console knows: its own module, which the views read. An expression, since the page's policy
/// lets no script make others.
const known = (page, read, given) =>
  page.evaluate(`import(new URL('js/store.js', document.baseURI).href)
    .then((store) => (${read})(store, ${JSON.stringify(given)}))`);

/// Nothing is wider than the screen.
async function fits(page) {
  const wide = await page.evaluate(() => {
    const main = document.getElementById('main');
    return document.documentElement.scrollWidth > innerWidth || main.scrollWidth > main.clientWidth;
  });
  assert(!wide, `${page.url()} is wider than the screen`);
}

/// The program of the running node.
const binary = (pid) => fs.readlinkSync(`/proc/${pid}/exe`).replace(/ \(deleted\)$/, '');

module.exports = { DESKTOP, PHONE, binary, done, fits, known, opened, picture, until, withBrowser };
