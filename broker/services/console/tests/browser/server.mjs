// A node as the page sees it: assets, the API, and a SignalR hub (JSON protocol over WebSocket). For tests only.

import { createHmac, timingSafeEqual } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { extname, join, normalize } from "node:path";
import { fileURLToPath } from "node:url";
import { AccessApi } from "./access-api.mjs";
import { AdminApi } from "./admin-api.mjs";
import { HealthApi } from "./health-api.mjs";
import { JobsApi } from "./jobs.mjs";
import { WebSocketServer } from "./packages.mjs";
import { RoutingApi } from "./routing.mjs";
import { World } from "./world.mjs";

const ASSETS = fileURLToPath(new URL("../../assets/", import.meta.url));
const TYPES = { ".html": "text/html; charset=utf-8", ".css": "text/css", ".js": "text/javascript", ".json": "application/json", ".svg": "image/svg+xml", ".txt": "text/plain" };
const RECORD_END = "\x1e";

export const KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
export const CONNECTION_STRING = `HostName=hub.example;SharedAccessKeyName=service;SharedAccessKey=${KEY}`;

/** The page's policy, as `src/reply.rs` has it: read from there, so that the test can't fall behind. */
function contentPolicy() {
  const source = readFileSync(fileURLToPath(new URL("../../src/reply.rs", import.meta.url)), "utf8");
  const text = /"(default-src 'none';[\s\S]*?)"\s*\n\s*\)/.exec(source)[1];
  return text.replaceAll(/\\\n\s*/g, "").replace("{more}", "");
}

/** A token as the command line makes it. The token of an OIDC user also has a role, and perhaps policies. */
export function token(ttl = 3600, role = undefined, policies = undefined) {
  const part = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const signed = `${part({ alg: "HS256" })}.${part({ aud: "console", sub: "service", role, policies, exp: Math.floor(Date.now() / 1000) + ttl })}`;
  return `${signed}.${createHmac("sha256", Buffer.from(KEY, "base64")).update(signed).digest("base64url")}`;
}

function isGood(header) {
  const [head, claims, signature] = (header ?? "").replace(/^Bearer /, "").split(".");
  if (!signature) return false;
  const expected = createHmac("sha256", Buffer.from(KEY, "base64")).update(`${head}.${claims}`).digest();
  const given = Buffer.from(signature, "base64url");
  return given.length === expected.length && timingSafeEqual(given, expected) && JSON.parse(Buffer.from(claims, "base64url")).aud === "console";
}

/** Starts the mock. `options`: `live` false for no realtime tier, the name of an `issuer`, so many `planes`, which speak `every` so many ms, a proxy's path `prefix`. */
export async function start(options = {}) {
  const world = new World(options.planes);
  const admin = new AdminApi(world);
  const state = { world, admin, access: new AccessApi(world), routing: new RoutingApi(admin), health: new HealthApi(world), jobs: new JobsApi(), live: options.live ?? true, issuer: options.issuer ?? null, ticket: null, patches: [], sockets: new Set(), listeners: new Set(), failures: [] };
  const policy = contentPolicy();
  const prefix = options.prefix ?? "";
  const server = createServer((request, response) => {
    if (!request.url.startsWith(prefix)) return response.writeHead(404).end();
    const url = new URL(request.url.slice(prefix.length), "http://x");
    const send = (status, body, type = "application/json", headers = {}) => {
      response.writeHead(status, { ...headers, "content-type": type, "content-security-policy": policy, "x-content-type-options": "nosniff", "referrer-policy": "no-referrer" });
      response.end(typeof body === "string" || Buffer.isBuffer(body) ? body : JSON.stringify(body));
    };
    const chunks = [];
    request.on("data", (chunk) => chunks.push(chunk));
    request.on("end", () => {
      try {
        if (url.pathname === "/hub/mqtt/messages") return listen(state, url, response);
        answer(state, request, url, Buffer.concat(chunks).toString(), send);
      } catch (error) {
        state.failures.push(error);
        send(500, { error: { status: 500, text: error.message } });
      }
    });
  });
  const sockets = new WebSocketServer({ noServer: true });
  server.on("upgrade", (request, socket, head) => {
    if (new URL(request.url, "http://x").searchParams.get("access_token") !== "live-token") return socket.destroy();
    sockets.handleUpgrade(request, socket, head, (ws) => serveLive(state, ws));
  });
  await new Promise((done) => server.listen(options.port ?? 0, "127.0.0.1", done));
  const every = options.every ?? 500;
  const feed = setInterval(() => feedAll(state, every / 1000), every);
  return {
    state, world, admin: state.admin, health: state.health, base: `http://127.0.0.1:${server.address().port}${prefix}`,
    send: (target, ...args) => publish(state, target, ...args),
    dropLive: () => state.sockets.forEach((ws) => ws.terminate()),
    stop: () => {
      clearInterval(feed);
      state.sockets.forEach((ws) => ws.terminate());
      server.closeAllConnections();
      return new Promise((done) => server.close(done));
    },
  };
}

function answer(state, request, url, body, send) {
  const { world } = state;
  const now = Date.now();
  if (url.pathname === "/live/negotiate") return send(200, { connectionId: "c", connectionToken: "t", negotiateVersion: 1, availableTransports: [{ transport: "WebSockets", transferFormats: ["Text", "Binary"] }] });
  if (url.pathname.startsWith("/hub/") && state.admin.answerHub(request, url, body, send)) return;
  if (state.access.answer(url, send)) return;
  if (state.routing.answer(request.method, url, body, send)) return;
  if (state.health.answer(request.method, url, body, send)) return;
  if (state.jobs.answer(url, body, send)) return;
  if (url.pathname.startsWith("/hub/mqtt/")) return topics(state, request, url, body, send);
  if (!url.pathname.startsWith("/console/api/")) return asset(url.pathname, send);
  if (url.pathname.startsWith("/console/api/sign-in")) return signIn(state, request.method, url.pathname, body, send);
  if (state.admin.isRevoked || !isGood(request.headers.authorization)) return send(401, { error: { status: 401, text: "sign in" } });
  if (state.admin.answerConsole(request.method, url, body, send)) return;
  const [what, id, part] = url.pathname.slice("/console/api/".length).split("/").map(decodeURIComponent);
  const number = (name, otherwise) => Number(url.searchParams.get(name) ?? otherwise);
  switch ([what, id && "id", part].filter(Boolean).join("/")) {
    case "session": return send(200, { ...state.admin.session, expires: Math.floor(now / 1000) + 3600, may: state.admin.may });
    case "heartbeat": return send(200, { now, permissions: state.admin.session.permissions });
    case "hub-token": return send(200, { authorization: "SharedAccessSignature sr=hub.example&sig=s&se=9&skn=service", expires: Math.floor(now / 1000) + 600, host: "hub.example" });
    case "status": return send(200, world.status(now));
    case "functions": return send(200, world.functions(now));
    case "positions": return send(200, { rows: world.positions(now) });
    case "negotiate": return state.live ? send(200, { url: "/live/?hub=console", accessToken: "live-token" }) : send(404, { error: { status: 404, text: "this node has no realtime tier" } });
    case "devices": {
      const from = Number(url.searchParams.get("from") || 0), limit = number("limit", 50);
      const all = world.devices(url.searchParams.get("q") ?? "", now);
      return send(200, { devices: all.slice(from, from + limit), next: from + limit < all.length ? String(from + limit) : null });
    }
    case "devices/id": {
      const found = world.device(id, now);
      return found ? send(200, found) : send(404, { error: { status: 404, text: `${id} does not exist` } });
    }
    case "devices/id/twin": {
      const change = JSON.parse(body);
      state.patches.push(change);
      if (change.version !== world.version) return send(412, { error: { status: 412, text: "the twin is another one" } });
      for (const [name, value] of Object.entries(change.desired)) {
        if (value === null) delete world.desired[name];
        else world.desired[name] = value;
      }
      world.version += 1;
      return send(200, world.device(id, now).twin);
    }
    default: return send(404, { error: { status: 404, text: "this path does not exist" } });
  }
}

/** Somebody listens to topics until it leaves. */
function listen(state, url, response) {
  response.writeHead(200, { "content-type": "application/x-ndjson" });
  response.write("\n");
  state.listeners.add(response);
  response.on("close", () => state.listeners.delete(response));
}

/** The hub's REST API for free topics. */
function topics(state, request, url, body, send) {
  const { retained } = state.world;
  if (!request.headers.authorization?.startsWith("SharedAccessSignature ")) return send(401, { Message: "no" });
  switch (url.pathname) {
    case "/hub/mqtt/sessions": return send(200, state.world.sessions.filter((one) => one.client >= (url.searchParams.get("from") ?? "")));
    case "/hub/mqtt/slow": return send(200, state.world.slow, undefined, state.world.nodeDown ? { "x-fleetline-incomplete": "node 3 didn't answer" } : {});
    case "/hub/mqtt/clients": return send(200, Object.keys(state.world.clients));
    case "/hub/mqtt/retained": {
      const start = url.searchParams.get("filter").replace(/[+#].*$/, "");
      return send(200, retained.filter((one) => one.topic.startsWith(start)));
    }
    case "/hub/mqtt/publish":
      retained.push({ topic: url.searchParams.get("topic"), payload: body, qos: 1, storedMs: Date.now() });
      // A line may come in two pieces.
      state.listeners.forEach((one) => [`{"topic":"${url.searchParams.get("topic")}",`, `"payload":"${body}","storedMs":${Date.now()}}\n\n`].forEach((piece) => one.write(piece)));
      return send(204, "");
    default: return send(404, { Message: "this path does not exist" });
  }
}

/** An issuer that knows the person already, so that it sends the browser back at once. */
function signIn(state, method, path, body, send) {
  if (method === "GET") return send(200, { issuer: state.issuer });
  const said = JSON.parse(body);
  if (path.endsWith("/renew")) {
    return said.renewal === "first" ? send(200, { token: token(), renewal: "second" }) : send(401, { error: { status: 401, text: "no" } });
  }
  if (path.endsWith("/code")) {
    const isSame = said.ticket === state.ticket && said.state === "s" && said.code === "c";
    return isSame ? send(200, { token: token(), renewal: "first" }) : send(401, { error: { status: 401, text: "no" } });
  }
  state.ticket = said.ticket;
  return send(200, { url: `${said.page}?code=c&state=s` });
}

function asset(path, send) {
  const name = path === "/console/" ? "index.html" : normalize(path.replace(/^\/console\//, ""));
  try {
    return send(200, readFileSync(join(ASSETS, name)), TYPES[extname(name)] ?? "text/plain");
  } catch {
    return send(404, { error: { status: 404, text: "this path does not exist" } });
  }
}

function serveLive(state, ws) {
  let isOpen = false;
  ws.on("message", (data) => {
    if (isOpen) return;
    isOpen = true;
    ws.send("{}" + RECORD_END);
    state.sockets.add(ws);
  });
  const ping = setInterval(() => ws.send(JSON.stringify({ type: 6 }) + RECORD_END), 5000);
  ws.on("close", () => {
    clearInterval(ping);
    state.sockets.delete(ws);
  });
}

function publish(state, target, ...args) {
  for (const ws of state.sockets) ws.send(JSON.stringify({ type: 1, target, arguments: args }) + RECORD_END);
}

function feedAll(state, seconds) {
  const { world } = state;
  const now = Date.now();
  world.move(24 * seconds);
  publish(state, "tick", world.tick(now, seconds));
  publish(state, "positions", { node: 1, at: now, rows: world.positions(now) });
  publish(state, "records", { node: 1, rows: world.sample(now) });
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const { base } = await start({ port: Number(process.argv[2] ?? 8099) });
  console.log(`${base}/console/#token=${token()}`);
}
