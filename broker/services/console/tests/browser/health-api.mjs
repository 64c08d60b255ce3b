// The mock node's answers about the health of devices: trouble, alarms, mutes and history.

/** @typedef {import("./admin-api.mjs").Send} Send */

const UNIT_MS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
/** Small, so that a download has several pages. */
const CSV_PAGE_ROWS = 1000;

/** @param {number} ms */
const iso = (ms) => new Date(ms).toISOString();

/** @param {string} text */
const durationMs = (text) => parseInt(text, 10) * UNIT_MS[text.at(-1)];

/** @type {(json: any, path: string) => any} */
const find = (json, path) => path.split(".").slice(path.startsWith("$") ? 1 : 0).reduce((part, name) => part?.[name], json);

/** @type {(json: any, path?: string[]) => {name: string, type: string}[]} */
const leaves = (json, path = []) => (typeof json === "object"
  ? Object.entries(json ?? {}).flatMap(([name, item]) => leaves(item, [...path, name]))
  : [{ name: path.join(".") || "$body", type: typeof json !== "string" ? typeof json : Number.isNaN(Number(json)) ? "text" : "numericText" }]);

/**
 * The readings of a message. Expressions are only paths here.
 * @param {any} message
 * @param {URLSearchParams} query
 */
function readingsOf({ at, offset, body, system, createdAt }, query) {
  const [each, series, time] = ["each", "series", "time"].map((name) => query.get(name));
  const whole = JSON.parse(body);
  return (each ? find(whole, each) : [whole]).map((json) => ({
    at: (time === "device" ? createdAt : time && find(json, time)) ?? at, offset, json, createdAt,
    series: query.has("bySeries") || query.has("listFields") ? [system?.["dt-subject"], series && find(json, series)].filter(Boolean).join("/") : undefined,
  }));
}

/** @param {any[]} readings */
const fieldList = (readings) => ({
  fields: [...new Map(readings.flatMap(({ json }) => leaves(json)).map((field) => [field.name, field])).values()],
  series: [...new Set(readings.map(({ series }) => series))],
  hasDeviceTime: readings.some(({ createdAt }) => createdAt),
  arrays: Object.entries(readings[0]?.json ?? {}).filter(([, item]) => typeof item?.[0] === "object").map(([name]) => `$body.${name}`),
});

/**
 * @param {any[]} rows
 * @param {URLSearchParams} query
 */
function downsampled(rows, query) {
  const stepMs = durationMs(query.get("step"));
  const steps = new Map();
  for (const { at, series, values } of rows) {
    const key = `${at - (at % stepMs)} ${series}`;
    if (!steps.has(key)) steps.set(key, { at: at - (at % stepMs), series, all: [] });
    steps.get(key).all.push(values);
  }
  const aggregate = (values) => {
    const numbers = values.filter((one) => typeof one === "number" || query.get("numbers") === "all").map(Number);
    return { min: Math.min(...numbers), avg: numbers.reduce((sum, one) => sum + one, 0) / numbers.length, max: Math.max(...numbers) };
  };
  return [...steps.values()].map(({ all, ...step }) => ({ ...step, values: Object.fromEntries(query.getAll("field").map((field) => [field, aggregate(all.map((values) => values[field]))])) }));
}

/** The state behind these answers. Tests read and change it. */
export class HealthApi {
  /** @param {import("./world.mjs").World} world */
  constructor(world) {
    this.world = world;
    this.alarms = [];
    this.refusals = [];
    this.disconnects = [];
    /** Connection events, oldest first. */
    this.events = [];
    /** The outcomes of cloud-to-device messages, oldest first. */
    this.commands = [];
    this.connection = { connected: false, connectionChangedAt: null, disconnectReason: null, address: null, lastMessageAt: null };
    this.missing = { missingPartitions: [], missingNodes: [] };
    this.partlyExpired = false;
    /** The bodies of the requests that have tried a rule. */
    this.trials = [];
    /** The warnings about each rule. */
    this.warnings = [];
    this.mutes = [];
    this.muteRequests = [];
    /** The parameters of each history request. */
    this.queries = [];
  }

  /**
   * Gives a device two alarms, a refused login and a lost connection.
   * @param {string} deviceId
   */
  addTrouble(deviceId) {
    const ago = (minutes) => Date.now() - minutes * 60_000;
    const alarm = { deviceId, state: "active", since: iso(ago(19)), raisedAt: iso(ago(9)), acknowledgedAt: null, clearedAt: null };
    this.alarms.push(
      { ...alarm, id: `${deviceId}-a`, rule: "hot", kind: "threshold", severity: "critical", description: "<b>Too hot</b>", values: { "$body.temp": 95 } },
      { ...alarm, id: `${deviceId}-b`, rule: "silent", kind: "silence", severity: "warning", description: null, values: {} });
    const trouble = { deviceId, count: 3, lastAt: iso(ago(2)), address: "10.2.0.17" };
    this.refusals.push({ ...trouble, reason: "the token has expired" });
    this.disconnects.push({ ...trouble, reason: "keepAliveTimeout" });
    this.connection = { connected: false, connectionChangedAt: iso(ago(18)), disconnectReason: "keepAliveTimeout", address: "10.2.0.17", lastMessageAt: iso(ago(19)) };
    this.commands.push({ at: ago(10), type: "commandExpired", properties: {}, body: JSON.stringify({ messageId: "<i>open-valve</i>", enqueuedTimeUtc: iso(ago(70)) }) });
    this.events.push({ at: ago(50), type: "deviceConnected", properties: {} }, { at: ago(18), type: "deviceDisconnected", properties: { disconnectReason: "keepAliveTimeout" } });
  }

  /**
   * Answers a request to the hub's REST API. Returns false if the route isn't one of these.
   * @param {string} method
   * @param {URL} url
   * @param {string} body
   * @param {Send} send
   */
  answer(method, url, body, send) {
    const [, root, route, name, part] = url.pathname.split("/").map(decodeURIComponent);
    const query = url.searchParams;
    const active = this.alarms.filter((alarm) => alarm.state === "active").map((alarm) => ({ ...alarm, description: undefined, values: undefined }));
    if (root !== "hub") return false;
    if (route === "trouble") send(200, { alarms: active, activeAlarms: active.length, refusals: this.refusals, disconnects: this.disconnects, ...this.missing });
    else if (route === "alarms" && name === "ack") send(200, this.acknowledgeAll(JSON.parse(body)));
    else if (route === "alarm-mutes") this.mute(method, name, body, send);
    else if (route === "alarm-rules" && !name) send(200, { rules: ["hot", "silent"].map((rule) => ({ name: rule, evaluated: 1200, skipped: 7, active: 1, warnings: this.warnings })), missingPartitions: [] });
    else if (route === "alarms") send(200, part ? this.change(name, part, JSON.parse(body).note) : this.list(query));
    else if (route === "alarm-rules") this.trial(JSON.parse(body), send);
    else if (part === "health") send(200, { ...this.connection, refusals: this.refusals[0] ?? null, disconnects: this.disconnects[0] ?? null, alarms: active, ...this.missing });
    else if (part === "history") this.history(name, query, send);
    else if (route === "mqtt" && name === "history") this.history(query.get("topic"), query, send);
    else return false;
    return true;
  }

  /** @param {URLSearchParams} query */
  list(query) {
    const state = query.get("state") ?? "open";
    const alarms = this.alarms
      .filter((alarm) => (state === "open" ? !alarm.clearedAt || !alarm.acknowledgedAt : ["all", alarm.state].includes(state)))
      .filter((alarm) => ["deviceId", "rule", "severity"].every((name) => [null, alarm[name]].includes(query.get(name))))
      .filter((alarm) => [null, String(alarm.acknowledgedAt !== null)].includes(query.get("acknowledged")));
    const isMuted = (alarm) => this.mutes.some((mute) => ["deviceId", "rule"].every((name) => [null, alarm[name]].includes(mute[name]))) || undefined;
    return { alarms: alarms.map((alarm) => ({ ...alarm, isMuted: isMuted(alarm) })), total: alarms.length, next: null, missingPartitions: this.missing.missingPartitions };
  }

  /** @param {Record<string, string>} request */
  acknowledgeAll({ raisedUntil, note, ...filter }) {
    if (!["open", "active", "cleared"].includes(filter.state)) throw new Error(`the state ${filter.state} is unknown`);
    const chosen = this.list(new URLSearchParams({ ...filter, acknowledged: "false" })).alarms.filter((alarm) => alarm.raisedAt <= raisedUntil);
    for (const { id } of chosen) this.change(id, "ack", note);
    return { acknowledged: chosen.length, missingPartitions: [] };
  }

  /**
   * @param {string} method
   * @param {string | undefined} id
   * @param {string} body
   * @param {Send} send
   */
  mute(method, id, body, send) {
    if (method === "GET") return send(200, { mutes: this.mutes });
    if (method === "DELETE") {
      this.mutes = this.mutes.filter((mute) => mute.id !== id);
      return send(204, "");
    }
    const request = JSON.parse(body);
    const { deviceId = null, rule = null, note = null, until = iso(Date.now() + durationMs(request.for)) } = request;
    this.mutes.push({ id: `m${this.muteRequests.push(request)}`, deviceId, rule, until, by: "anna", note });
    return send(201, this.mutes.at(-1));
  }

  /**
   * @param {string} id
   * @param {string} action
   * @param {string} note
   */
  change(id, action, note) {
    const now = iso(Date.now());
    const change = action === "ack" ? { acknowledgedAt: now, acknowledgedBy: "anna", acknowledgeNote: note } : { state: "cleared", clearedAt: now, clearedBy: "anna", clearNote: note };
    return Object.assign(this.alarms.find((alarm) => alarm.id === id), change);
  }

  /**
   * @param {{rule: any}} question
   * @param {Send} send
   */
  trial(question, send) {
    this.trials.push(question);
    const alarms = this.alarms.map((alarm) => ({ ...alarm, id: null }));
    send(200, { alarms, total: alarms.length, messages: 1200, skipped: 0, isComplete: false, warnings: this.warnings, missingPartitions: [] });
  }

  /**
   * @param {string} name
   * @param {URLSearchParams} query
   * @param {Send} send
   */
  history(name, query, send) {
    this.queries.push(query);
    if (name === "forbidden") return send(403, { Message: "the policy doesn't cover this device" });
    if (query.get("series") === "((") return send(400, { Message: "the parameter series is invalid" });
    const now = Date.now();
    const time = (text) => (/^\d+$/.test(text) ? Number(text) : now - durationMs(text));
    const [since, until] = [time(query.get("since") ?? "0"), query.has("until") ? time(query.get("until")) : Infinity];
    const [fields, isCsv, isNewest] = [query.getAll("field"), query.has("format"), query.get("order") === "newest"];
    let rows = { connection: this.events, command: this.commands }[query.get("kind")] ?? this.world.messages(name, now);
    if (fields.length > 0 || query.has("listFields")) rows = rows.filter((row) => row.body).flatMap((row) => readingsOf(row, query));
    rows = rows.filter(({ at }) => at >= since && at < until);
    if (query.has("listFields")) return send(200, fieldList(rows));
    // A continuation is the offset at which the next page starts.
    if (query.has("continuation")) rows = rows.filter(({ offset }) => (offset - Number(query.get("continuation"))) * (isNewest ? -1 : 1) >= 0);
    if (fields.length > 0) {
      const select = (json) => Object.fromEntries(fields.map((field) => [field, field === "$connectionDeviceId" ? name : find(json, field)]));
      rows = rows.map(({ at, offset, series, json }) => ({ at, offset, series, values: select(json) }));
    }
    if (query.has("step")) rows = downsampled(rows, query);
    if (isNewest) rows.reverse();
    const limit = isCsv ? CSV_PAGE_ROWS : Number(query.get("limit"));
    const continuation = rows.length > limit ? String(rows[limit].offset) : null;
    const page = rows.slice(0, limit).map(({ at, ...row }) => ({ time: iso(at), ...row }));
    if (!isCsv) return send(200, { retainedFrom: iso(now - 5 * UNIT_MS.d), partlyExpired: this.partlyExpired, continuation, rows: page });
    const lines = [["offset", ...fields], ...page.map((row) => [row.offset, ...fields.map((field) => row.values[field])]), []];
    const mark = query.get("format") === "spreadsheet" ? "\uFEFF" : "";
    return send(200, mark + lines.join("\r\n"), "text/csv", continuation ? { "x-ms-continuation": continuation } : {});
  }
}
