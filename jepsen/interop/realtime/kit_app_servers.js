// Starts the ASP.NET Core app of dotnet/apps/signalr-server, and its JavaScript and .NET clients behind one interface.
'use strict';

const { spawn } = require('node:child_process');
const path = require('node:path');
const readline = require('node:readline');
const { Inbox, WAIT_MS, until } = require('../node/kit');
const { PROTOCOLS, TRANSPORTS, signalr } = require('../node/kit_realtime');

const BUILT = path.join(__dirname, '../../../target/interop/dotnet/built');
const RECONNECT_DELAYS = Array(WAIT_MS / 1000).fill(1000);

/** @typedef {{ url: string, transport: string, protocol: string }} ClientOptions */

/** What a client has received, by event. */
class Client {
  /**
   * @param {string} name
   * @param {(method: string, ...args: (string | string[])[]) => Promise<any>} invoke
   */
  constructor(name, invoke) {
    this.name = name;
    this.invoke = invoke;
    this.welcome = new Inbox();
    this.message = new Inbox();
    this.left = new Inbox();
    this.closed = new Inbox();
    this.answer = new Inbox();
  }

  /** @returns {string | undefined} The connection ID that `OnConnectedAsync` has sent last. */
  get id() {
    return this.welcome.items.at(-1);
  }
}

/** An app server's process. */
class AppServer {
  /** @param {Record<string, string>} options The configuration section `Azure:SignalR`. */
  constructor(options) {
    const variables = Object.entries(options).map(([name, value]) => [`Azure__SignalR__${name}`, value]);
    this.process = spawn(path.join(BUILT, 'dotnet'), ['Sample.dll', '--urls', 'http://127.0.0.1:0'], {
      cwd: path.join(BUILT, 'published/signalr-server'),
      env: {
        ...process.env,
        ...Object.fromEntries(variables),
        DOTNET_SYSTEM_GLOBALIZATION_INVARIANT: '1',
        'Logging__LogLevel__Microsoft.AspNetCore': 'Warning',
      },
    });
    this.url = '';
    this.process.stderr.on('data', (text) => console.error(String(text)));
    readline.createInterface(this.process.stdout).on('line', (line) => {
      console.log(`app ${this.process.pid}: ${line}`);
      this.url ||= /Now listening on: (\S+)/.exec(line)?.[1] ?? '';
    });
  }

  /** @returns {Promise<{ url: string, accessToken: string }>} A client's redirect, once the app has a server connection. */
  redirect() {
    return until('the app is connected', async () => {
      if (!this.url) return false;
      const answer = await fetch(`${this.url}/chat/negotiate?negotiateVersion=1`, { method: 'POST' });
      const body = await answer.text();
      return answer.ok && JSON.parse(body);
    });
  }
}

/** Clients of `@microsoft/signalr`. */
class JavaScriptClients {
  /** @type {any[]} */
  connections = [];

  /**
   * @param {string} name
   * @param {ClientOptions} options
   * @returns {Promise<Client>}
   */
  async start(name, { url, transport, protocol }) {
    const connection = new signalr.HubConnectionBuilder()
      .withUrl(url, TRANSPORTS[transport])
      .withHubProtocol(new PROTOCOLS[protocol]())
      .withServerTimeout(WAIT_MS)
      .withAutomaticReconnect(RECONNECT_DELAYS)
      .configureLogging(signalr.LogLevel.Warning)
      .build();
    this.connections.push(connection);
    const client = new Client(name, (method, ...args) => connection.invoke(method, ...args));
    for (const event of ['welcome', 'message', 'left']) connection.on(event, client[event].put);
    const proceed = new Inbox();
    connection.on('proceed', () => {
      proceed.put(true);
    });
    connection.on('question', async (/** @type {string} */ question) => {
      await proceed.next(`"proceed" at ${name}`);
      return `${question} ${name}`;
    });
    connection.onclose(client.closed.put);
    await connection.start();
    return client;
  }

  /** @returns {Promise<void>} */
  async stop() {
    await Promise.all(this.connections.map((connection) => connection.stop()));
  }
}

/** Clients of `Microsoft.AspNetCore.SignalR.Client`, in one process (dotnet/cases/RemoteClients.cs). */
class DotnetClients {
  /** @type {Map<string, Client>} */
  clients = new Map();

  constructor() {
    this.process = spawn(path.join(BUILT, 'interop'), ['--signalr-clients']);
    this.process.stderr.on('data', (text) => console.error(String(text)));
    readline.createInterface(this.process.stdout).on('line', (line) => {
      const { name, kind, value } = JSON.parse(line);
      this.clients.get(name)[kind].put(value);
    });
  }

  /**
   * @param {string} name
   * @param {ClientOptions} options
   * @returns {Promise<Client>}
   */
  async start(name, { url, transport, protocol }) {
    const client = new Client(name, (method, ...args) => this.command(name, { method, args }));
    this.clients.set(name, client);
    await this.command(name, { url, transport: TRANSPORTS[transport], protocol, delays: RECONNECT_DELAYS });
    return client;
  }

  /**
   * @param {string} name
   * @param {object} command
   * @returns {Promise<any>}
   */
  async command(name, command) {
    this.process.stdin.write(`${JSON.stringify({ name, ...command })}\n`);
    const { result, error } = await this.clients.get(name).answer.next(`the answer of ${name}`);
    if (error) throw new Error(`${name}: ${error}`);
    return result;
  }
}

module.exports = { AppServer, Client, DotnetClients, JavaScriptClients };
