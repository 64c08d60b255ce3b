// The status of all functions. A session that may not read the hub's status gets it from the REST API, app by app.

import * as api from "./api.js";
import * as hub from "./hub.js";
import * as store from "./store.js";

const LOG_LINES = 40;
const OWN_STATES = { broken: "failed", disabled: "stopped" };

/**
 * The state of an app's workers on all nodes, as in `console_feed.rs`.
 * @param {{worker: string}[]} nodes
 */
function workerState(nodes) {
  const any = (/** @type {string} */ state) => nodes.some(({ worker }) => worker.startsWith(state));
  if (any("running")) return any("failed") ? "partly" : "running";
  return ["failed", "starting"].find(any) ?? "stopped";
}

/**
 * An app's functions, in the form of the console's own route.
 * @param {{name: string, worker: string}} listed
 * @returns {Promise<object[]>}
 */
async function ofApp({ name, worker }) {
  const path = `functions/apps/${encodeURIComponent(name)}`;
  const [app, { lines }] = await Promise.all([hub.call("GET", path), hub.call("GET", `${path}/logs?tail=${LOG_LINES}`)]);
  return app.functions.map((/** @type {any} */ one) => ({
    ...one,
    app: name,
    kind: worker,
    state: OWN_STATES[one.state] ?? workerState(app.nodes),
    durationMs: { mean: one.p50Ms, p99: one.p99Ms },
    error: one.lastError,
    logs: lines.filter((/** @type {any} */ line) => [one.name, ""].includes(line.function))
      .map((/** @type {any} */ line) => ({ at: line.atMs, level: line.level, text: line.message })),
  }));
}

/**
 * An app can be deleted after it was listed.
 * @param {api.ApiError} error
 * @returns {object[]}
 */
function noneIfDeleted(error) {
  if (error.status !== 404) throw error;
  return [];
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<any[]>}
 */
export async function allFunctions(signal) {
  if (store.session.may.status) return (await api.get("functions", signal)).functions ?? [];
  const { apps } = await hub.call("GET", "functions/apps");
  const found = await Promise.all(apps.map((/** @type {any} */ app) => ofApp(app).catch(noneIfDeleted)));
  signal.throwIfAborted();
  return found.flat();
}
