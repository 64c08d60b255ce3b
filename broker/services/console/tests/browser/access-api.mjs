// The mock node's answers about access: the audit log, effective permissions, and function apps for a session without `status`.

/** @typedef {import("./admin-api.mjs").Send} Send */

/** @type {(source: string, more: object) => object} */
const effective = (source, more) => ({ source, devices: [], streams: [], actions: [], operations: ["sign in to the console"], ...more });

export const SERVICE = effective("policy service", { actions: ["twins/read", "twins/write"], operations: ["read twins", "change twins"] });
export const MEMBER = effective("role member", {});
export const SUPPORT = effective("policy support", { devices: ["plant-*"], actions: ["twins/read"], operations: ["read twins"] });
export const PARTNER = effective("policy partner", { streams: ["orders"], actions: ["events/read"], operations: ["read telemetry"] });

const APP = {
  nodes: [{ node: 1, worker: "running" }, { node: 2, worker: "failed: out of memory" }],
  functions: [
    { name: "invoice", trigger: "httpTrigger", state: "enabled", invocations: 12, failures: 1, p50Ms: 4, p99Ms: 9, lastError: "no such customer" },
    { name: "remind", trigger: "timerTrigger", state: "disabled", invocations: 0, failures: 0 },
  ],
};
const APP_LINES = [["invoice", "sent"], ["", "the worker has started"]].map(([name, message]) => ({ atMs: Date.now(), function: name, level: "info", message }));

/** The state behind these answers. Tests read and change it. */
export class AccessApi {
  /** @param {import("./world.mjs").World} world */
  constructor(world) {
    this.world = world;
    /** @type {Record<string, string>[]} The parameters of each search of the audit log. */
    this.searches = [];
    const now = Date.now();
    /** @type {(minutesAgo: number, caller: string, action: string, object: string, more?: object) => Record<string, any>} */
    const entry = (minutesAgo, caller, action, object, more) =>
      ({ time: new Date(now - minutesAgo * 60_000).toISOString(), caller, address: "192.0.2.7", action, object, outcome: "done", node: 1, ...more });
    /** The oldest comes first. */
    this.entries = [
      entry(3000, "policy iothubowner", "delete device", "thermostat-7"),
      entry(900, "policy iothubowner", "change setting", "policies", { details: Array.from({ length: 12 }, (_, index) => `policies.p${index} is created`) }),
      ...Array.from({ length: 250 }, (_, index) => entry(400 - index, "policy service", "change twin", `meter-${index}`)),
      entry(9, "policy iothubowner", "change setting", "policies", { details: ["version 2", "policy contractor gains on the devices <b>plant-*</b>: twins/read"] }),
      entry(2, "person anna", "change setting", "limits", { outcome: "refused" }),
    ];
  }

  /**
   * Returns false if the route isn't one of these.
   * @param {URL} url
   * @param {Send} send
   */
  answer(url, send) {
    switch (url.pathname) {
      case "/hub/audit": send(200, this.search(Object.fromEntries(url.searchParams))); break;
      case "/hub/permissions/all": send(200, { permissions: [PARTNER, SERVICE, { ...SUPPORT, claims: ["people.helpdesk"] }] }); break;
      case "/functions/apps": send(200, { apps: [{ name: "billing", worker: "python" }, { name: "deleted", worker: "node" }] }); break;
      case "/functions/apps/billing": send(200, APP); break;
      case "/functions/apps/billing/logs": send(200, { lines: APP_LINES }); break;
      default: return false;
    }
    return true;
  }

  /** @param {Record<string, string>} query */
  search(query) {
    this.searches.push(query);
    const { since = 0, until = Infinity, before, limit } = query;
    const found = this.entries.filter((entry) => {
      const texts = { ...entry, object: [entry.object, entry.details].join() };
      const isInPeriod = Date.parse(entry.time) >= Number(since) && Date.parse(entry.time) <= Number(until) && !(entry.time >= before);
      return isInPeriod && ["caller", "action", "object", "outcome"].every((name) => texts[name].includes(query[name] ?? ""));
    });
    const entries = found.slice(-Number(limit));
    return { entries, missing: this.world.nodeDown ? [3] : [], next: found.length > entries.length ? entries[0].time : undefined };
  }
}
