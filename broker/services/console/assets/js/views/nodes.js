// The nodes of the cluster: state, CPU, memory, disk and listeners.

import * as api from "../api.js";
import { append, fill, h, icon, problem } from "../dom.js";
import { bytes, count } from "../format.js";
import * as store from "../store.js";
import { badge, dataTable, facts, note, plural } from "../widgets.js";

const COLORS = 6;
const REFRESH_MS = 2000;
/** The listeners in a node's report: key, protocol, and whether it uses TLS. */
const LISTENERS = /** @type {const} */ ([
  ["mqtt", "MQTT", true], ["mqttPlain", "MQTT", false],
  ["https", "HTTPS and WebSocket", true], ["httpPlain", "HTTP and WebSocket", false],
  ["amqp", "AMQP", true], ["amqpPlain", "AMQP", false],
  ["kafka", "Kafka", true], ["kafkaPlain", "Kafka", false],
]);

/**
 * @typedef {object} NodeReport What a node reports about itself.
 * @property {number} node
 * @property {string} version
 * @property {number} uptimeMs
 * @property {number | null} cpuMs The CPU time of the process since its start.
 * @property {number | null} cpus
 * @property {number | null} memoryBytes
 * @property {number | null} freeBytes
 * @property {Record<string, number>} listeners Ports.
 * @property {{connections: number, subscriptions: number}} mqtt
 * @property {{hubs: Record<string, number>, sent: number, received: number, slowClients: number, upstreamFailures: number}} signalr
 * @property {{beganMs: number, limitMs: number} | null} backup
 * @property {import("./health.js").Issue[] | null} findings
 */

/** @typedef {{node: number, client: string, peer: string, zone: string, alive: boolean, draining: boolean}} ClusterNode */

/**
 * The reports of all nodes that answer.
 * @param {AbortSignal} [signal]
 * @returns {Promise<NodeReport[]>}
 */
export const nodeReports = async (signal) => (await api.get("nodes", signal)).nodes;

/**
 * A node's number in the node's color.
 * @param {number | null} node
 * @param {boolean} [isUp]
 * @param {string} [prefix]
 */
export function chip(node, isUp = true, prefix = "node ") {
  const index = store.status?.nodes.findIndex((one) => one.node === node) ?? -1;
  const color = index >= 0 && isUp ? `n${(index % COLORS) + 1}` : "off";
  return h("span", { class: `node-chip ${color}` }, node === null || node === undefined ? "none" : `${prefix}${node}`);
}

/**
 * A duration in its two largest units: `3 d 4 h`.
 * @param {number} ms
 */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  const parts = [[Math.floor(seconds / 86_400), "d"], [Math.floor(seconds / 3600) % 24, "h"], [Math.floor(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const first = parts.findIndex(([number]) => number !== 0);
  return first < 0 ? "0 s" : parts.slice(first, first + 2).filter(([number]) => number !== 0).flat().join(" ");
}

/**
 * The share of all CPUs that the node has used between two reports.
 * @param {NodeReport} report
 * @param {NodeReport} [previous]
 */
function cpuUsage(report, previous) {
  if (report.cpuMs === null || report.cpus === null) return "–";
  // The uptime falls when the node restarts.
  if (!previous || report.uptimeMs <= previous.uptimeMs) return "measuring…";
  const share = (report.cpuMs - previous.cpuMs) / (report.uptimeMs - previous.uptimeMs) / report.cpus;
  return `${Math.round(Math.min(1, Math.max(0, share)) * 100)} % of ${plural(report.cpus, "CPU")}`;
}

/**
 * @param {ClusterNode} node
 * @param {NodeReport} [report]
 */
function listenerTable(node, report) {
  const open = LISTENERS.filter(([key]) => report?.listeners[key]).map(([key, protocol, hasTls]) => ({ protocol, hasTls, address: `port ${report.listeners[key]}` }));
  const own = [{ protocol: "Native clients (QUIC)", hasTls: true, address: node.client }, { protocol: "Other nodes", hasTls: true, address: node.peer }];
  return dataTable(`Listeners of node ${node.node}`, [...open, ...own], [
    ["Listener", (row) => row.protocol, "nowrap"],
    ["Address", (row) => h("code", null, row.address || "–")],
    ["Encryption", (row) => (row.hasTls ? "TLS" : badge("warn", "none"))],
  ]);
}

/**
 * @param {ClusterNode} node
 * @param {NodeReport} [report]
 * @param {NodeReport} [previous]
 * @param {boolean} [isUnavailable] The node was asked and has sent no report.
 */
function nodeCard(node, report, previous, isUnavailable = false) {
  const { partitions, controlLeader } = store.status;
  const state = !node.alive ? badge("bad", "unreachable") : node.draining ? badge("warn", "draining") : badge("good", "up");
  // The live feed has some values of a node whose report is missing.
  const tick = node.alive ? store.ticks.get(node.node) : undefined;
  const known = report ?? tick;
  const values = facts([
    ["CPU", report ? cpuUsage(report, previous) : "–"],
    ["Memory", bytes(known?.memoryBytes)],
    ["Free disk space", bytes(known?.freeBytes)],
    ["Uptime", report ? duration(report.uptimeMs) : "–"],
    ["Release", known?.version ?? "–"],
    ["Zone", node.zone || "–"],
    ["Partitions led", count(partitions.filter((row) => row.leader === node.node).length)],
    ["Replicas", count(partitions.filter((row) => row.replicas.includes(node.node)).length)],
    ["Connections", count(tick?.connections)],
  ]);
  return h("section", { class: "panel node-card", "aria-label": `Node ${node.node}` },
    h("header", null, icon("server"), h("h2", null, chip(node.node)),
      node.node === controlLeader && h("span", { class: "badge" }, "control group leader"), h("span", { class: "spring" }), state),
    isUnavailable && note("Details are unavailable: the node doesn't answer."),
    h("div", { class: "pad" }, values), listenerTable(node, report));
}

/**
 * The page `#/nodes`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function nodes(element) {
  const error = h("div", { hidden: true });
  const list = h("div", { class: "nodes" }, note("Loading…"));
  append(element, [h("div", { class: "page" }, error, list)]);
  /** @type {NodeReport[]} */
  let reports = [];
  /** @type {NodeReport[]} */
  let previous = [];
  /** @type {number[]} */
  let unavailable = [];
  const show = () => {
    const of = (/** @type {NodeReport[]} */ all, /** @type {ClusterNode} */ node) => all.find((report) => report.node === node.node);
    if (store.status) fill(list, store.status.nodes.map((node) => nodeCard(node, of(reports, node), of(previous, node), unavailable.includes(node.node))));
  };
  const stopPolling = api.poll(REFRESH_MS, async (signal) => {
    const answer = await api.get("nodes", signal).catch((failure) => {
      fill(error, problem(failure));
      return { nodes: [] };
    });
    error.hidden = answer.nodes.length > 0;
    previous = reports;
    reports = answer.nodes;
    unavailable = answer.unavailable ?? [];
    show();
  });
  const stopListening = store.on("status", show);
  return { leave: () => [stopPolling, stopListening].forEach((stop) => stop()) };
}
