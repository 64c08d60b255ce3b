// One run of a workflow, or one orchestration of Durable Functions. The page follows the run until it ends.

import { poll } from "../api.js";
import { confirmDialog } from "../dialog.js";
import { fill, h, problem } from "../dom.js";
import { date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { button, detailHeading, facts, link, note } from "../widgets.js";
import { parse } from "../workflows/json.js";
import { resubmitFrom, resubmitRun, startingPoints } from "../workflows/resubmit.js";
import { runViewer } from "../workflows/run-viewer.js";
import { REFRESH_MS, durationOf, isActive, pathOf, runLink, statusBadge, trackingIdOf } from "../workflows/runs.js";
import { dataSection, failureView } from "../workflows/step-result.js";

/** @typedef {import("../workflows/runs.js").Run} Run */

/** @type {(run: Run, ...parts: string[]) => string} */
const workflowPath = (run, ...parts) => pathOf(run.app, run.properties.workflow.name, ...parts);

/** @type {(run: Run, result: import("../workflows/runs.js").Result) => HTMLElement | false} */
function stepControls(run, result) {
  const isStartingPoint = result !== run.properties.trigger && startingPoints(run.definition).includes(result.name);
  return store.session.may.operateWorkflows && isStartingPoint && !isActive(run.properties) && result.status !== "Skipped" &&
    button("Resubmit from here", () => resubmitFrom(run, result.name), "quiet");
}

/** @param {Run} run */
function summary(run) {
  const { properties } = run;
  const trackingId = trackingIdOf(run);
  const cancel = () => confirmDialog("Cancel the run?", "The remaining steps don't run. Completed steps are not undone.", "Cancel run",
    () => hub.call("POST", workflowPath(run, "runs", run.name, "cancel")));
  const controls = h("div", { class: "flow-tools" }, isActive(properties) && button("Cancel run", cancel), run.definition && button("Resubmit", () => resubmitRun(run)));
  return [
    detailHeading(workflowPath(run), `${run.app}/${properties.workflow.name}`, statusBadge(properties.status), h("span", { class: "spring" }),
      store.session.may.operateWorkflows && controls),
    h("section", { class: "panel run-summary", "aria-label": "Run" }, h("div", { class: "pad stack" }, facts([
      ["Started", date(Date.parse(properties.startTime))],
      ["Duration", durationOf(properties) || "–"],
      Boolean(properties.device) && ["Device", link("devices", properties.device)],
      trackingId !== "" && [run.definition ? "Tracking ID" : "Instance ID", trackingId],
      ["Run ID", h("code", null, run.name)],
      Boolean(properties.predecessor) && ["Predecessor", runLink(run, properties.predecessor.name)],
      Boolean(properties.successor) && ["Successor", runLink(run, properties.successor.name)],
    ]), properties.error && failureView(properties.error), JSON.stringify(properties.outputs) !== "{}" && dataSection("Result", properties.outputs ?? undefined))),
  ];
}

/**
 * The page `#/workflows/APP/NAME/runs/ID`.
 * @param {HTMLElement} page
 * @param {string} id
 * @returns {import("../widgets.js").View}
 */
export function workflowRun(page, id) {
  const failure = h("div", { class: "stack" }, note("Loading…")), head = h("div", { class: "stack" });
  const viewer = runViewer(stepControls);
  fill(page, failure, head);
  let shownText = "", shownStatus = "";
  const stop = poll(REFRESH_MS, async () => {
    try {
      const { text } = await hub.ask("GET", `workflows/$runs/${encodeURIComponent(id)}`);
      fill(failure);
      if (text === shownText) return;
      /** @type {Run} */
      const run = parse(text);
      if (!shownText) page.append(viewer.element);
      if (run.properties.status !== shownStatus) fill(head, summary(run));
      [shownText, shownStatus] = [text, run.properties.status];
      viewer.show(run);
      if (!isActive(run.properties)) stop();
    } catch (error) {
      fill(failure, problem(error));
    }
  });
  return { title: "Run", leave: stop };
}
