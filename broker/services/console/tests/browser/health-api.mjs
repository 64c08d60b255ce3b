// The mock node's answers about the health of devices: trouble, alarms and history.

/** @typedef {import("./admin-api.mjs").Send} Send */

const UNIT_MS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
/** Small, so that a download has several pages. */
const CSV_PAGE_ROWS = 1000;

/** @param {number} ms */
const iso = (ms) => new Date(ms).toISOString();

/** @param {string} text */
const durationMs = (text) => parseInt(text, 10) * UNIT_MS[text.at(-1)];

/**
 * @param {any[]} rows
 * @param {number} stepMs
 * @param {string[]} fields
 */
function downsampled(rows, stepMs, fields) {
  const steps = new Map();
  for (const row of rows) {
    const at = row.at - (row.at % stepMs);
    if (!steps.has(at)) steps.set(at, []);
    steps.get(at).push(row.values);
  }
  const aggregate = (numbers) => ({ min: Math.min(...numbers), avg: numbers.reduce((sum, one) => sum + one) / numbers.length, max: Math.max(...numbers) });
  return [...steps].map(([at, all]) => ({ at, values: Object.fromEntries(fields.map((field) => [field, aggregate(all.map((values) => values[field]))])) }));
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
  }

  /**
   * Gives a device two alarms, a refused login and a lost connection.
   * @param {string} deviceId
   */
  addTrouble(deviceId) {
    const ago = (minutes) => Date.now() - minutes * 60_000;
    const alarm = { deviceId, state: "active", since: iso(ago(19)), raisedAt: iso(ago(9)), acknowledgedAt: null, clearedAt: null };
    this.alarms.push(
      { ...alarm, id: "3-a", rule: "hot", kind: "threshold", severity: "critical", description: "<b>Too hot</b>", values: { "$body.temp": 95 } },
      { ...alarm, id: "3-b", rule: "silent", kind: "silence", severity: "warning", description: null, values: {} });
    const trouble = { deviceId, count: 3, lastAt: iso(ago(2)), address: "10.2.0.17" };
    this.refusals.push({ ...trouble, reason: "the token has expired" });
    this.disconnects.push({ ...trouble, reason: "keepAliveTimeout" });
    this.connection = { connected: false, connectionChangedAt: iso(ago(18)), disconnectReason: "keepAliveTimeout", address: "10.2.0.17", lastMessageAt: iso(ago(19)) };
    this.commands.push({ at: ago(10), type: "commandExpired", properties: {}, body: JSON.stringify({ messageId: "<i>open-valve</i>", enqueuedTimeUtc: iso(ago(70)) }) });
    this.events.push({ at: ago(50), type: "deviceConnected", properties: {} }, { at: ago(18), type: "deviceDisconnected", properties: { disconnectReason: "keepAliveTimeout" } });
  }

  /**
   * Answers a request to the hub's REST API. Returns false if the route isn't one of these.
   * @param {URL} url
   * @param {string} body
   * @param {Send} send
   */
  answer(url, body, send) {
    const [, root, route, name, part] = url.pathname.split("/").map(decodeURIComponent);
    const query = url.searchParams;
    const active = this.alarms.filter((alarm) => alarm.state === "active").map((alarm) => ({ ...alarm, description: undefined, values: undefined }));
    if (root !== "hub") return false;
    if (route === "trouble") send(200, { alarms: active, activeAlarms: active.length, refusals: this.refusals, disconnects: this.disconnects, ...this.missing });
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
    return { alarms, total: alarms.length, next: null, missingPartitions: this.missing.missingPartitions };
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
    send(200, { alarms, total: alarms.length, messages: 1200, skipped: 0, isComplete: false, missingPartitions: [] });
  }

  /**
   * @param {string} name
   * @param {URLSearchParams} query
   * @param {Send} send
   */
  history(name, query, send) {
    const now = Date.now();
    const time = (text) => (/^\d+$/.test(text) ? Number(text) : now - durationMs(text));
    const [since, until] = [time(query.get("since") ?? "0"), query.has("until") ? time(query.get("until")) : Infinity];
    const [fields, isCsv, isNewest] = [query.getAll("field"), query.get("format") === "csv", query.get("order") === "newest"];
    let rows = ({ connection: this.events, command: this.commands }[query.get("kind")] ?? this.world.messages(name, now)).filter(({ at }) => at >= since && at < until);
    // A continuation is the offset at which the next page starts.
    if (query.has("continuation")) rows = rows.filter(({ offset }) => (offset - Number(query.get("continuation"))) * (isNewest ? -1 : 1) >= 0);
    if (fields.length > 0) {
      const select = (body) => Object.fromEntries(fields.map((field) => [field, field === "$body" ? body : body[field]]));
      rows = rows.filter((row) => row.body).map(({ at, offset, body }) => ({ at, offset, values: select(JSON.parse(body)) }));
    }
    if (query.has("step")) rows = downsampled(rows, durationMs(query.get("step")), fields);
    if (isNewest) rows.reverse();
    const limit = isCsv ? CSV_PAGE_ROWS : Number(query.get("limit"));
    const continuation = rows.length > limit ? String(rows[limit].offset) : null;
    const page = rows.slice(0, limit).map(({ at, ...row }) => ({ time: iso(at), ...row }));
    if (isCsv) send(200, ["offset", ...page.map((row) => row.offset), ""].join("\r\n"), "text/csv", continuation ? { "x-ms-continuation": continuation } : {});
    else send(200, { retainedFrom: iso(now - 5 * UNIT_MS.d), partlyExpired: this.partlyExpired, continuation, rows: page });
  }
}
