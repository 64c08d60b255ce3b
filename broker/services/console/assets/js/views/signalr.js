// SignalR hubs: their connections and traffic, and the configured upstreams and bridges.

import * as api from "../api.js";
import { append, empty, h, panel } from "../dom.js";
import { count } from "../format.js";
import * as hubSettings from "../hub-settings.js";
import * as store from "../store.js";
import { dataTable, facts, loadInto, note } from "../widgets.js";
import { chip } from "./nodes.js";

const REFRESH_MS = 3000;
/** The most hubs in the report of a node. */
const HUBS_MAX = 100;

/** @typedef {{node: number} & import("./nodes.js").NodeReport["signalr"]} NodeTraffic */

/** @param {number[]} numbers */
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** @param {NodeTraffic[]} nodes */
function trafficPanels(nodes) {
  const total = (/** @type {string} */ name) => count(sum(nodes.map((node) => node[name])));
  const totals = facts([
    ["Messages to clients", total("sent")], ["Messages from clients", total("received")],
    ["Slow clients disconnected", total("slowClients")], ["Failed upstream calls", total("upstreamFailures")],
  ]);
  const hubs = [...new Set(nodes.flatMap((node) => Object.keys(node.hubs)))].sort();
  const serving = (/** @type {string} */ hub) => nodes.filter((node) => Object.hasOwn(node.hubs, hub));
  const table = dataTable("Hubs", hubs, [
    ["Hub", (hub) => h("b", null, hub)],
    ["Nodes", (hub) => h("span", { class: "replicas" }, serving(hub).map((node) => chip(node.node)))],
    ["Connections", (hub) => count(sum(serving(hub).map((node) => node.hubs[hub]))), "num"],
  ]);
  return [
    panel("Traffic", h("span", { class: "note" }, "since the nodes started"), h("div", { class: "pad" }, totals)),
    panel("Hubs", null, hubs.length > 0 ? table : empty("broadcast", "No connections", "A SignalR hub appears here while clients are connected to it.")),
  ];
}

/** @param {{upstreams?: Record<string, string>[], bridges?: Record<string, string>[]} | null} setting */
function configurationPanels(setting) {
  const upstreams = setting?.upstreams ?? [];
  const bridges = setting?.bridges ?? [];
  const edit = () => h("a", { class: "button", href: "#/settings/signalr" }, store.session.may.changeSettings ? "Edit" : "Show setting");
  // The query of an upstream's URL often contains a function key.
  const url = (/** @type {Record<string, string>} */ upstream) => (upstream.UrlTemplate ?? upstream.urlTemplate ?? "").replace(/\?.*/, "?…");
  return [
    panel("Bridges", edit(), bridges.length === 0 ? note("No bridge forwards records to SignalR clients.") : dataTable("Bridges", bridges, [
      ["Source", (bridge) => bridge.source], ["Hub", (bridge) => h("b", null, bridge.hub)],
      ["Group", (bridge) => bridge.group || "–", "only-wide"], ["Client method", (bridge) => h("code", null, bridge.target)],
    ])),
    panel("Upstreams", edit(), upstreams.length === 0 ? note("No webhook receives the events of SignalR clients.") : dataTable("Upstreams", upstreams, [
      ["URL", (upstream) => h("code", null, url(upstream)), "wraps"],
      ["Hubs", (upstream) => upstream.HubPattern || upstream.hubPattern || "*"],
      ["Events", (upstream) => upstream.EventPattern || upstream.eventPattern || "*", "only-wide"],
    ])),
  ];
}

/**
 * The page `#/signalr`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function signalr(element) {
  const traffic = h("div", { class: "stack" });
  const configuration = h("div", { class: "stack" });
  append(element, [h("div", { class: "page" }, traffic, configuration)]);
  /** @param {{nodes: import("./nodes.js").NodeReport[], unavailable?: number[]}} answer */
  const render = ({ nodes, unavailable = [] }) => [
    trafficPanels(nodes.map((report) => ({ node: report.node, ...report.signalr }))),
    unavailable.length > 0 && note(`The hubs and the traffic of node ${unavailable.join(", ")} are missing, because it didn't answer.`),
    nodes.some((report) => Object.keys(report.signalr.hubs).length >= HUBS_MAX) && note(`At most ${HUBS_MAX} hubs of each node are listed.`),
  ];
  const loaders = [loadInto(traffic, () => api.get("nodes"), render, REFRESH_MS)];
  if (store.session.may.settings) loaders.push(loadInto(configuration, () => hubSettings.read("signalr"), ({ value }) => configurationPanels(value)));
  return { leave: () => loaders.forEach((loader) => loader.leave()) };
}
