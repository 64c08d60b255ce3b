// A live list of runs: of the hub, of a workflow, or of a device.

import { h, panel } from "../dom.js";
import { date } from "../format.js";
import * as hub from "../hub.js";
import { dataTable, labeled, link, loadInto, note, plural, select, textInput } from "../widgets.js";
import { REFRESH_MS, durationOf, pathOf, statusBadge, trackingIdOf, workflowLink } from "./runs.js";

/** @typedef {{value: import("./runs.js").Run[], nextLink?: string, unavailable?: unknown[]}} Page */

const STATUSES = ["Running", "Succeeded", "Failed", "Cancelled"];

/**
 * @param {Record<string, string>} filter Empty values are left out.
 * @returns {Promise<Page>}
 */
export function listRuns(filter) {
  const query = new URLSearchParams(Object.entries(filter).filter(([, value]) => value));
  // The hub reads a plus sign in a tracking ID as itself.
  return hub.call("GET", `workflows/$runs?${String(query).replaceAll("+", "%20")}`);
}

/**
 * @param {{app?: string, workflow?: string, device?: string}} scope The list of a device is hidden while it is empty.
 * @returns {{element: HTMLElement, leave: () => void}}
 */
export function runList(scope) {
  const status = select([["", "All"], ...STATUSES.map((name) => /** @type {[string, string]} */ ([name, name]))]);
  const device = textInput(), trackingId = textInput();
  const firstPage = () => ({ status: status.value, device: device.value.trim(), trackingId: trackingId.value.trim(), ...scope, $top: scope.device ? "5" : "25" });
  /** @type {Record<string, string>[]} The queries of the pages up to the current page. */
  let pages = [firstPage()];
  /** @param {Record<string, string>[]} wanted */
  const turnTo = (wanted) => { pages = wanted; loader.refresh(); };
  const filters = h("div", { class: "filters run-filters", onchange: () => turnTo([firstPage()]) },
    labeled("Status", status), labeled("Device", device), labeled("Tracking ID", trackingId));
  const body = h("div");
  const element = scope.device ? panel("Workflow runs", null, body) : panel("Runs", null, filters, body);
  element.hidden = Boolean(scope.device);

  /** @param {Page} page */
  function render({ value: runs, nextLink, unavailable = [] }) {
    if (runs.length > 0) element.hidden = false;
    /** @type {(text: string, wanted: Record<string, string>[]) => HTMLElement} */
    const pageButton = (text, wanted) => h("button", { type: "button", "data-key": text, onclick: () => turnTo(wanted) }, text);
    const older = nextLink && pageButton("Older", [...pages, { ...Object.fromEntries(new URL(nextLink).searchParams), "api-version": "" }]);
    const newer = pages.length > 1 && pageButton("Newer", pages.slice(0, -1));
    return [
      runs.length === 0 ? note("No runs found.") : dataTable("Runs", runs, [
        ["Started", ({ app, name, properties }) =>
          h("a", { class: "name-link", title: name, href: `#/${pathOf(app, properties.workflow.name, "runs", name)}` }, date(Date.parse(properties.startTime)))],
        ["Status", (run) => statusBadge(run.properties.status)],
        !scope.workflow && ["Workflow", (run) => workflowLink(run.app, run.properties.workflow.name)],
        !scope.device && ["Device", ({ properties }) => properties.device && link("devices", properties.device), "only-wide"],
        runs.some(trackingIdOf) && ["Tracking ID", trackingIdOf, "wraps only-wide"],
        ["Duration", (run) => durationOf(run.properties), "num only-wide"],
      ]),
      unavailable.length > 0 && note(`The list is incomplete, because ${plural(unavailable.length, "partition")} didn't answer.`),
      (older || newer) && h("div", { class: "list-foot" }, `Page ${pages.length}`, h("span", { class: "spring" }), newer, older),
    ];
  }
  const loader = loadInto(body, () => listRuns(pages.at(-1)), render, scope.device ? 2 * REFRESH_MS : REFRESH_MS);
  return { element, leave: loader.leave };
}
