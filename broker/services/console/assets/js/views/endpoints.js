// The destinations of routes: their health and backlog, and replaying, pausing, resuming and skipping.

import { confirmDialog, formDialog } from "../dialog.js";
import { append, empty, h, panel } from "../dom.js";
import { bytes, count, date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, dataTable, detailHeading, facts, labeled, link, loadInto, note, textInput } from "../widgets.js";

export const REFRESH_MS = 2000;
const HEALTH_COLORS = { healthy: "good", degraded: "warn", unhealthy: "bad", dead: "bad" };

/** @typedef {Record<string, any>} Endpoint An endpoint as `GET /routing/status` returns it. */
/** @typedef {{routes: Record<string, any>[], endpoints: Endpoint[], missingNodes: number[]}} Status */

/** @returns {Promise<Status>} */
export const routingStatus = () => hub.call("GET", "routing/status");

/** @param {string} name */
export const endpointPath = (name) => `routing/endpoints/${encodeURIComponent(name)}`;

/** @param {{missingNodes?: number[]}} status */
export const missingNodes = ({ missingNodes: nodes = [] }) => nodes.length > 0 && note(`The counts of node ${nodes.join(", ")} are missing.`);

/** @param {Endpoint} endpoint */
const health = (endpoint) => [
  badge(HEALTH_COLORS[endpoint.health] ?? "", endpoint.health),
  endpoint.paused && [" ", badge("warn", "paused")],
  endpoint.blocked && [" ", badge("bad", "blocked")],
];

/** @param {Endpoint} endpoint */
const deadLetterLink = (endpoint) => h("a", { href: `#/dead-letters/${encodeURIComponent(endpoint.name)}` }, count(endpoint.deadLetters));

/** @param {Endpoint[]} all */
export function endpointTable(all) {
  if (all.length === 0) return empty("link", "No endpoints", "An endpoint is a destination of routes. Add endpoints to the setting routing, or use fleetline endpoint set.");
  return dataTable("Endpoints", all, [
    ["Endpoint", (one) => link("endpoints", one.name), "wraps"],
    ["Kind", (one) => one.kind, "only-wide"],
    ["Health", health],
    ["Delivered", (one) => count(one.delivered), "num"],
    ["Backlog", (one) => count(one.backlog), "num"],
    ["Dead letters", deadLetterLink, "only-wide num"],
  ]);
}

/**
 * The page `#/endpoints`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function endpoints(element) {
  const list = h("div");
  const edit = store.session.may.changeSettings && h("a", { class: "button", href: "#/settings/routing" }, "Add or edit endpoints");
  append(element, [h("div", { class: "page" }, panel("Endpoints", edit, list))]);
  return loadInto(list, routingStatus, (status) => [endpointTable(status.endpoints), missingNodes(status)], REFRESH_MS);
}

/**
 * @param {string} name
 * @param {() => Promise<void>} refresh
 */
function actions(name, refresh) {
  const post = (/** @type {string} */ action, /** @type {object} */ body = undefined) => hub.call("POST", `${endpointPath(name)}/${action}`, body);
  const replay = () => {
    const hours = textInput({ type: "number", min: "0", step: "any", value: "1", required: true });
    formDialog({
      title: `Replay ${name}?`,
      content: [
        h("p", null, "The endpoint delivers again from that time, with the current routes. The destination gets duplicates of the messages that it has."),
        labeled("Hours ago", hours),
      ],
      action: "Replay",
      isDestructive: true,
      run: () => post("replay", { sinceMs: Math.round(Number(hours.value) * 3_600_000) }).then(refresh),
    });
  };
  const pause = () => formDialog({
    title: `Pause ${name}?`,
    content: h("p", null, "Its messages wait until you resume it, unless a partition reaches its retention size."),
    action: "Pause",
    run: () => hub.call("POST", `hub/${endpointPath(name)}/pause`).then(refresh),
  });
  const resume = () => formDialog({
    title: `Resume ${name}?`,
    content: h("p", null, "The endpoint delivers again after a pause or a restore. A failing endpoint retries at once."),
    action: "Resume",
    run: () => post("resume").then(refresh),
  });
  const skip = () => confirmDialog(`Skip a message of ${name}?`, "In each failing partition, the oldest undelivered message becomes a dead letter.", "Skip", async () => {
    if ((await post("skip")).partitions.length === 0) throw new Error("The endpoint is not failing, so nothing was skipped.");
    await refresh();
  });
  // A name such as bridge:cloud belongs to no endpoint of routes.
  const ofRoutes = name.includes(":") ? [] : [button("Replay", replay), button("Pause", pause)];
  return [...ofRoutes, button("Resume", resume), button("Skip", skip)];
}

/** @param {Endpoint} found */
const summary = (found) => facts([
  ["Kind", found.kind],
  ["Health", health(found)],
  ["Matched", count(found.matched)],
  ["Unmatched", count(found.unmatched)],
  ["Delivered", `${count(found.delivered)} (${bytes(found.deliveredBytes)})`],
  ["Last delivery", date(Date.parse(found.lastSuccessTime))],
  ["Backlog", [count(found.backlog), found.backlog > 0 && `, the oldest from ${count(found.backlogAgeMs / 1000)} s ago`]],
  ["Waiting for a retry", count(found.retrying)],
  found.requestLimit > 0 && ["Limit of open requests", count(found.requestLimit)],
  found.rateLimit > 0 && ["Limit of requests per second", String(found.rateLimit)],
  ["Dead letters", deadLetterLink(found)],
  found.late > 0 && ["Too late for their window", count(found.late)],
  found.skipped > 0 && ["Skipped without values", count(found.skipped)],
  found.dropped > 0 && ["Dropped", count(found.dropped)],
  ["Lost", count(found.lost)],
  Boolean(found.lastError) && ["Last error", `${date(Date.parse(found.lastErrorTime))}: ${found.lastError}`],
]);

/**
 * The page `#/endpoints/NAME`.
 * @param {HTMLElement} element
 * @param {string[]} parameters
 * @returns {import("../widgets.js").View}
 */
export function endpoint(element, [name]) {
  const content = h("div");
  const loader = loadInto(content, () => hub.call("GET", endpointPath(name)), (found) => [
    h("div", { class: "pad" }, summary(found)),
    dataTable("Partitions", found.partitions, [
      ["Partition", (one) => String(one.partition)],
      ["Node", (one) => String(one.node), "only-wide"],
      ["Next offset", (one) => count(one.nextOffset), "only-wide num"],
      ["Backlog", (one) => count(one.backlog), "num"],
      ["Error", (one) => one.error, "wraps"],
    ]),
    missingNodes(found),
  ], REFRESH_MS);
  append(element, [h("div", { class: "page" }, detailHeading("endpoints", name), panel("Endpoint", store.session.may.changeRoutes && actions(name, loader.refresh), content))]);
  return { title: name, leave: loader.leave };
}
