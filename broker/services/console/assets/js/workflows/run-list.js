// A live list of runs: of the hub, of a workflow, or of a device.

import { h, panel } from "../dom.js";
import { date } from "../format.js";
import * as store from "../store.js";
import { button, dataTable, labeled, link, loadInto, note, plural, select, textInput } from "../widgets.js";
import { resubmitFailures } from "./resubmit.js";
import { REFRESH_MS, durationOf, hasFailed, listRuns, runLink, statusBadge, trackingIdOf, workflowLink } from "./runs.js";

/**
 * @typedef {import("./runs.js").Run} Run
 * @typedef {import("./runs.js").Page & {errors: Record<string, string>}} Page
 */

const OPEN = "Failed, still open";
const STATUSES = ["Running", "Succeeded", "Failed", OPEN, "Cancelled"];

/**
 * Returns a function that loads a page of runs with their errors. The hub reads a run's whole history for its error, so
 * each error is requested only once.
 * @returns {(filter: Record<string, string>) => Promise<Page>}
 */
function pageLoader() {
  /** @type {Map<string, string>} The errors of the last page, by run. */
  let errors = new Map();
  /** @param {Run} run */
  const errorOf = ({ properties: { error, failedStep } }) =>
    [failedStep?.name, (failedStep?.error ?? error)?.message || (failedStep?.error ?? error)?.code].filter(Boolean).join(": ");
  return async (filter) => {
    let page = await listRuns(filter);
    if (page.value.some((run) => hasFailed(run.properties) && !errors.has(run.name))) {
      page = await listRuns({ ...filter, errors: "true" });
      errors = new Map(page.value.filter((run) => hasFailed(run.properties)).map((run) => [run.name, errorOf(run)]));
    }
    return { ...page, errors: Object.fromEntries(errors) };
  };
}

/** @param {Run} run */
function links(run) {
  const { predecessor, successor } = run.properties;
  return [predecessor && runLink(run, predecessor.name, "To predecessor"), predecessor && successor && " · ", successor && runLink(run, successor.name, "To successor")];
}

/**
 * @param {{app?: string, workflow?: string, device?: string}} scope The list of a device is hidden while it is empty.
 * @returns {{element: HTMLElement, leave: () => void}}
 */
export function runList(scope) {
  const status = select([["", "All"], ...STATUSES.map((name) => /** @type {[string, string]} */ ([name, name]))]);
  const device = textInput(), trackingId = textInput();
  const selected = () => ({ app: "", workflow: "", device: device.value.trim(), trackingId: trackingId.value.trim(), ...scope });
  const firstPage = () => ({ ...(status.value === OPEN ? { status: "Failed", resubmitted: "false" } : { status: status.value }), ...selected(), $top: scope.device ? "5" : "25" });
  /** @type {Record<string, string>[]} The queries of the pages up to the current page. */
  let pages = [firstPage()];
  /** @param {Record<string, string>[]} wanted */
  const turnTo = (wanted) => { pages = wanted; loader.refresh(); };
  const filters = h("div", { class: "filters run-filters", onchange: () => turnTo([firstPage()]) },
    labeled("Status", status), labeled("Device", device), labeled("Tracking ID", trackingId));
  const body = h("div");
  const resubmit = store.session.may.operateWorkflows && scope.workflow && scope.app !== "$durable" &&
    button("Resubmit failed runs", () => resubmitFailures(selected(), loader.refresh));
  const element = scope.device ? panel("Workflow runs", null, body) : panel("Runs", resubmit, filters, body);
  element.hidden = Boolean(scope.device);

  /** @param {Page} page */
  function render({ value: runs, nextLink, unavailable = [], errors }) {
    if (runs.length > 0) element.hidden = false;
    /** @type {(text: string, wanted: Record<string, string>[]) => HTMLElement} */
    const pageButton = (text, wanted) => h("button", { type: "button", "data-key": text, onclick: () => turnTo(wanted) }, text);
    const older = nextLink && pageButton("Older", [...pages, { ...Object.fromEntries(new URL(nextLink).searchParams), "api-version": "" }]);
    const newer = pages.length > 1 && pageButton("Newer", pages.slice(0, -1));
    return [
      runs.length === 0 ? note("No runs found.") : dataTable("Runs", runs, [
        ["Started", (run) => runLink(run, run.name, date(Date.parse(run.properties.startTime)))],
        ["Status", (run) => statusBadge(run.properties.status)],
        !scope.workflow && ["Workflow", (run) => workflowLink(run.app, run.properties.workflow.name)],
        !scope.device && ["Device", ({ properties }) => properties.device && link("devices", properties.device), "only-wide"],
        runs.some(trackingIdOf) && ["Tracking ID", trackingIdOf, "wraps only-wide"],
        runs.some(({ name }) => errors[name]) && ["Error", ({ name }) => h("span", { class: "run-error", title: errors[name] }, errors[name]), "wraps only-wide"],
        runs.some(({ properties }) => properties.successor || properties.predecessor) && ["Resubmission", links],
        ["Duration", (run) => durationOf(run.properties), "num only-wide"],
      ]),
      unavailable.length > 0 && note(`The list is incomplete, because ${plural(unavailable.length, "partition")} didn't answer.`),
      (older || newer) && h("div", { class: "list-foot" }, `Page ${pages.length}`, h("span", { class: "spring" }), newer, older),
    ];
  }
  const load = pageLoader();
  const loader = loadInto(body, () => load(pages.at(-1)), render, scope.device ? 2 * REFRESH_MS : REFRESH_MS);
  return { element, leave: loader.leave };
}
