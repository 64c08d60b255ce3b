// The mock node's answers for the administration pages: records, nodes, consumer groups, MQTT and settings.

import { SERVICE } from "./access-api.mjs";

/** @typedef {(status: number, body: unknown, type?: string, headers?: Record<string, string>) => void} Send */
/** @typedef {import("./world.mjs").World} World */

const READS = ["status", "devices", "twins", "telemetry", "live", "routes", "deadLetters", "testRoutes", "streams"];
const KAFKA_OFFSETS = [0, 1].map((partition) => ({ topic: "orders", partition, next: 5, end: 2005, lag: 2000 }));
const KAFKA_GROUPS = { groups: [{ group: "billing", state: "Empty", lag: 4000, members: [], partitions: KAFKA_OFFSETS }], more: false };
const CHANGES = ["change", "operateAlarms", "manage", "deleteDevices", "changeGroups", "jobs", "cancelJobs", "changeRoutes", "changeStreams", "mqtt", "changeMqtt", "publish", "listen", "settings", "changeSettings", "audit"];

/** @param {string[]} names */
const permissions = (names) => Object.fromEntries(names.map((name) => [name, true]));

export const OWNER = permissions([...READS, ...CHANGES]);
export const READER = permissions(READS);

const TEXT = { type: "string" };
const SECRET = { type: "string", writeOnly: true };
const TEXTS = { type: "array", items: TEXT };

/**
 * @param {Record<string, object>} properties
 * @param {string[]} required
 */
function object(properties, required = []) {
  // The hub sends properties sorted by name, each with its position.
  const ordered = Object.entries(properties).map(([name, schema], position) => [name, { ...schema, "x-order": position }]);
  return { type: "object", properties: Object.fromEntries(ordered.sort()), required };
}

/** @param {string} description */
const described = (description) => ({ ...TEXT, description });

const ENDPOINT = object({
  kind: { type: "string", enum: ["webhook", "influxdb", "kafka", "topic"] },
  url: described("`webhook`: the URL. `influxdb`: the write URL."),
  token: { ...SECRET, description: "`webhook`: a bearer token. `influxdb`: an API token." },
  username: described("`influxdb`, `kafka`: the user name."),
  topic: described("`kafka`: the Kafka topic. `topic`: a template for the MQTT topic."),
  rate: { type: "integer", description: "The most messages per second, also of a `webhook`." },
}, ["kind"]);

/** Settings that together have every kind of field. */
const SCHEMAS = {
  policies: {
    type: "object",
    description: "Shared access policies with their permissions and keys.",
    additionalProperties: object({
      rights: { type: "array", items: { type: "string", enum: ["registryRead", "registryWrite", "serviceConnect"] } },
      primaryKey: SECRET, secondaryKey: SECRET, devices: TEXTS,
    }, ["rights", "primaryKey", "secondaryKey"]),
  },
  routing: { description: "Routes and their endpoints.", ...object({ endpoints: { type: "object", additionalProperties: ENDPOINT } }) },
  signalr: {
    description: "SignalR hubs: keys, upstreams and bridges. The first upstream that matches is called.",
    ...object({
      accessKeys: object({ primary: SECRET, secondary: SECRET }, ["primary"]),
      allowedOrigins: { ...TEXTS, description: "Allowed origins." },
      maxMessageBytes: { type: "integer", minimum: 1024, maximum: 3_145_728, default: 1_048_576, description: "The largest message." },
      internalUpstreams: { type: "boolean" },
      hubs: { type: "object", additionalProperties: object({ transports: TEXTS }) },
      upstreams: { type: "array", items: object({ UrlTemplate: TEXT, Auth: {} }, ["UrlTemplate"]) },
      bridges: { type: "array", items: object({ source: { type: "string", enum: ["records", "twins"] }, hub: TEXT, target: TEXT }) },
    }, ["accessKeys"]),
  },
};

/**
 * Refuses a request that discards this data, unless it confirms that. Returns whether it has.
 * @param {import("node:http").IncomingHttpHeaders} headers
 * @param {string} amount
 * @param {Send} send
 */
function refusesToDiscard(headers, amount, send) {
  if (headers["fleetline-confirm"] === "discard") return false;
  const message = `this change would discard ${amount}, to confirm, repeat the request with the header \`fleetline-confirm: discard\``;
  send(409, { Message: JSON.stringify({ message }) }, undefined, { "fleetline-error-cause": "would-discard" });
  return true;
}

/** The state behind these answers. Tests read and change it. */
export class AdminApi {
  /** @param {World} world */
  constructor(world) {
    this.world = world;
    this.may = OWNER;
    this.session = { policy: "service", permissions: [SERVICE] };
    /** Whether the console's API refuses every token. */
    this.isRevoked = false;
    /** The version of all MQTT clients. */
    this.clientVersion = 1;
    /** Each request that changes something, as `[method, path, body]`. */
    this.changes = [];
    this.started = Date.now();
    this.backup = { beganMs: Date.now() - 7_200_000, limitMs: 93_600_000 };
    /** @type {Record<string, any>} */
    this.settings = {
      "alarm-rules": { hot: { when: "$body.temp > 80", for: 300, severity: "critical" }, silent: { target: "tags.type = 'boiler'", silentFor: 600, severity: "warning" } },
      policies: { service: { rights: ["serviceConnect"], primaryKey: "MQ==", secondaryKey: "Mg==", devices: ["*"] } },
      routing: {
        routes: [{ name: "hot", source: "DeviceMessages", condition: "$body.temp > 80", endpointNames: ["pager"] }],
        endpoints: { pager: { kind: "webhook", url: "https://pager.example/hook", token: "top-secret" } },
      },
      signalr: {
        accessKeys: { primary: "top-secret" },
        fromALaterRelease: [1],
        hubs: { chat: { transports: ["WebSockets"] } },
        upstreams: [{ urlTemplate: "https://app.example/{event}?code=function-key" }],
        bridges: [{ source: "twins", hub: "fleet", target: "twinChanged" }],
      },
    };
    this.settingsVersion = 1;
    /** @type {{refusal?: string, discards?: string, access?: string[], warnings?: string[]}} What the hub says about a changed setting. */
    this.effects = {};
  }

  /**
   * Answers a request below `/console/api/`. Returns false if the route isn't one of these.
   * @param {string} method
   * @param {URL} url
   * @param {string} body
   * @param {Send} send
   */
  answerConsole(method, url, body, send) {
    const [route, name] = url.pathname.slice("/console/api/".length).split("/");
    if (route === "nodes") send(200, { nodes: (this.world.nodeDown ? [1, 2] : [1, 2, 3]).map((node) => this.nodeReport(node)), unavailable: this.world.nodeDown ? [3] : [] });
    else if (route === "newest-records") send(200, this.records(url.searchParams));
    else if (route === "groups" && name) send(200, this.record(method, url, body));
    else if (route === "groups") send(200, this.groups(url.searchParams.get("group")));
    else return false;
    return true;
  }

  /**
   * Answers a request to the hub's REST API. Returns false if the route isn't one of these.
   * @param {import("node:http").IncomingMessage} request
   * @param {URL} url
   * @param {string} body
   * @param {Send} send
   */
  answerHub(request, url, body, send) {
    const [, , route, kind, name] = url.pathname.split("/").map(decodeURIComponent);
    if (route === "settings-schema") send(200, SCHEMAS);
    else if (route === "settings") this.setting(request, url.searchParams, kind, body, send);
    else if (route === "kafka-groups") send(200, KAFKA_GROUPS);
    else if (kind === "clients" && name) this.client(request, url, name, body, send);
    else if (kind === "sessions" && name) send(200, this.record(request.method, url, body));
    else return false;
    return true;
  }

  /**
   * @param {string} method
   * @param {URL} url
   * @param {string} body
   */
  record(method, url, body) {
    this.changes.push([method, url.pathname, body ? JSON.parse(body) : null]);
    return {};
  }

  /** @param {number} node */
  nodeReport(node) {
    const uptimeMs = 93_000_000 + (Date.now() - this.started);
    const diskIssue = { id: "disk-filling", state: "unavailable", node, what: "the disk is full", todo: "free some space", lasts_s: 300 };
    const notice = { id: "memory-tight", state: "notice", node, what: "the memory is tight", todo: "raise the limit", lasts_s: 0 };
    const hubIssues = this.world.status(Date.now()).findings;
    return {
      node, version: "0.2.0", uptimeMs, cpuMs: uptimeMs, cpus: 4, memoryBytes: 412e6, freeBytes: 51.2e9,
      listeners: { mqtt: 8883, mqttPlain: 1883, https: 443 },
      mqtt: { connections: 50, subscriptions: 7 },
      signalr: { hubs: node === 3 ? {} : { fleet: 11 }, sent: 1000, received: 3, slowClients: 0, upstreamFailures: 0 },
      backup: this.backup,
      findings: this.world.nodeDown && node === 2 ? [notice, ...hubIssues, diskIssue] : hubIssues,
    };
  }

  /**
   * 150 records in three partitions, newest first.
   * @param {URLSearchParams} query
   */
  records(query) {
    const all = Array.from({ length: 150 }, (_, index) => ({
      at: this.started - index * 1000, partition: index % 3, offset: 500 - index, key: `meter-${index}`, bytes: 24,
      kind: "json", body: { watts: index, note: "<b>text</b>" }, properties: { site: "north" }, system: {},
    }));
    const found = all.filter((one) => one.key.includes(query.get("q")) && ["", String(one.partition)].includes(query.get("partition")))
      .filter((one) => ["", one.key].includes(query.get("key")) && one.at <= Number(query.get("until") ?? Infinity));
    const from = Number(query.get("before"));
    const to = from + Number(query.get("limit"));
    return { records: found.slice(from, to), next: to < found.length ? String(to) : null, unavailable: [] };
  }

  /** @param {string | null} only */
  groups(only) {
    const all = this.world.groups().groups.map((group) => (group.group === "archive" ? { ...group, state: null } : group));
    return { groups: all.filter((group) => only === null || group.group === only), names: all.map((group) => group.group), more: false };
  }

  /**
   * @param {import("node:http").IncomingMessage} request
   * @param {URLSearchParams} query
   * @param {string} name
   * @param {string} body
   * @param {Send} send
   */
  setting(request, query, name, body, send) {
    const etag = `"${this.settingsVersion}"`;
    if (request.method === "GET") return send(200, this.settings[name], undefined, { etag });
    if (request.headers["if-match"] !== etag) return send(412, { Message: "the setting has changed since it was read" });
    const { refusal, discards, access = [], warnings = [] } = this.effects;
    if (discards && refusesToDiscard(request.headers, discards, send)) return undefined;
    if (refusal) return send(400, { Message: refusal });
    this.settings[name] = JSON.parse(body);
    this.settingsVersion += 1;
    return query.get("report") === "true" ? send(200, { version: this.settingsVersion, access, warnings }) : send(204, "");
  }

  /**
   * @param {import("node:http").IncomingMessage} request
   * @param {URL} url
   * @param {string} name
   * @param {string} body
   * @param {Send} send
   */
  client({ method, headers }, url, name, body, send) {
    const etag = `"${this.clientVersion}"`;
    const isOutdated = ![undefined, "*", etag].includes(headers["if-match"]);
    if (isOutdated || (headers["if-none-match"] === "*" && this.world.clients[name])) return send(412, { Message: "the precondition has failed" });
    if (method !== "GET") return send(200, this.record(method, url, body));
    if (!this.world.clients[name]) return send(404, { Message: `no MQTT client is called ${name}` });
    const lastRefusal = { time: new Date(this.started).toISOString(), node: 2, reason: "the password is wrong" };
    const rest = { disabled: false, denyPublish: [], denySubscribe: ["site/secret/#"], thumbprints: [], byAuthority: false, byToken: false };
    return send(200, { name, ...rest, ...this.world.clients[name], attributes: { site: "17" }, lastRefusal }, undefined, { etag });
  }
}
