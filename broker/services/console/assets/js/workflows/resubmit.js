// The dialogs that resubmit one run, or all open failures of a workflow.

import { formDialog, resultDialog } from "../dialog.js";
import { fill, h } from "../dom.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { labeled, plural, select } from "../widgets.js";
import { childrenOf, isLoop, stepsOf, topLevel } from "./definition.js";
import { listRuns, pathOf, runLink, runPath } from "./runs.js";

/**
 * @typedef {import("./runs.js").Run} Run
 * @typedef {{from?: string, currentVersion?: boolean, once?: boolean}} Options
 */

/** @type {[string, string][]} The values are hours. */
const PERIODS = [["1", "The last hour"], ["6", "The last 6 hours"], ["24", "The last 24 hours"], ["168", "The last 7 days"], ["", "The whole history"]];
const LIMIT_PAUSE_MS = 1000;
const REFUSALS_SHOWN = 10;

/**
 * The names of the steps from which a run can be resubmitted: all that are not inside a loop.
 * @param {any} definition
 */
export function startingPoints(definition) {
  /** @type {(step: import("./definition.js").Step) => string[]} */
  const names = (step) => [step.name, ...(isLoop(step) ? [] : childrenOf(step).flatMap(names))];
  return stepsOf(topLevel(definition)).flatMap(names);
}

/** @type {(app: string, workflow: string) => Promise<[string, string][]>} */
async function currentSteps(app, workflow) {
  const { definition } = (await hub.call("GET", pathOf(app, workflow))).properties;
  return startingPoints(definition).map((name) => [name, name]);
}

/** @type {(run: Run, options: Options) => Promise<string | undefined>} Returns the ID of the new run. */
async function send({ app, name, properties }, options) {
  const path = pathOf(app, properties.workflow.name, "triggers", "-", "histories", name, "resubmit");
  return (await hub.call("POST", hub.withQuery(path, options))).runs[0];
}

/** @type {(run: Run, content: import("../widgets.js").Content, options: () => Options) => void} */
function singleDialog(run, content, options) {
  const { successor } = run.properties;
  formDialog({
    title: "Resubmit the run?",
    content: [successor && h("p", null, "This run was already resubmitted. ", runLink(run, successor.name, "Open its successor"), " to see what is left to do."), content],
    action: "Resubmit",
    run: async () => router.go(`#/${runPath(run, await send(run, options()))}`),
  });
}

/** @param {Run} run */
export const resubmitRun = (run) => singleDialog(run, h("p", null, "A new run of the current version starts with this run's trigger. It repeats all calls."), () => ({}));

/** @type {(run: Run, step: string) => Promise<void>} */
export async function resubmitFrom(run, step) {
  // If the workflow can't be read, the resubmission reports why.
  const steps = await currentSteps(run.app, run.properties.workflow.name).catch(() => []);
  const from = select(steps.some(([name]) => name === step) ? steps : [[step, step], ...steps], step);
  const fromField = labeled("From step", from, "Choose another step if you have renamed this step, or added one before it.");
  const [own, current] = [true, false].map((checked) => h("input", { type: "radio", name: "definition", checked }));
  fromField.hidden = true;
  singleDialog(run, [
    h("p", null, `A new run keeps this run's results before ${step}. It repeats the calls from that step on.`),
    h("div", { class: "flow-options", role: "radiogroup", "aria-label": "Definition", onchange: () => { fromField.hidden = own.checked; } },
      h("label", { class: "flow-option" }, own, "This run's definition", h("span", { class: "hint" }, "The cause was outside the workflow.")),
      h("label", { class: "flow-option" }, current, "The current version", h("span", { class: "hint" }, "You have corrected the workflow."))),
    fromField,
  ], () => (own.checked ? { from: step } : { from: from.value, currentVersion: true }));
}

/**
 * The failed runs that match a filter, oldest first.
 * @param {Record<string, string>} filter
 * @param {string} hours
 */
async function failedRuns(filter, hours) {
  const since = hours && new Date(Date.now() + store.skew - Number(hours) * 3_600_000).toISOString();
  /** @type {Run[]} */
  const runs = [];
  let $skiptoken = "";
  do {
    const page = await listRuns({ ...filter, status: "Failed", since, byEndTime: "true", $top: "250", $skiptoken });
    if (page.unavailable?.length > 0) throw new Error(`The list is incomplete, because ${plural(page.unavailable.length, "partition")} didn't answer.`);
    runs.push(...page.value);
    $skiptoken = page.skipToken;
  } while ($skiptoken);
  return runs.reverse();
}

/**
 * Resubmits runs one by one, for as long as `proceed` returns true. The hub skips a run whose successor has taken over.
 * @param {Run[]} runs
 * @param {Options} options
 * @param {(progress: string) => boolean} proceed
 */
async function resubmitEach(runs, options, proceed) {
  const result = { started: 0, skipped: 0, refused: /** @type {{run: Run, reason: string}[]} */ ([]) };
  let done = 0, state = "";
  while (done < runs.length && proceed(`${done} of ${plural(runs.length, "run")} done. ${state}`)) {
    state = "";
    try {
      result[await send(runs[done], { ...options, once: true }) ? "started" : "skipped"] += 1;
    } catch (error) {
      if (error.status === 429) {
        state = "Waiting, because the workflow is at a limit.";
        await new Promise((resolve) => setTimeout(resolve, LIMIT_PAUSE_MS));
        continue;
      }
      if (error.status !== 400) throw error;
      result.refused.push({ run: runs[done], reason: error.message });
    }
    done += 1;
  }
  return result;
}

/** @param {Awaited<ReturnType<typeof resubmitEach>>} result */
const showResult = ({ started, skipped, refused }) => resultDialog("Resubmitted runs",
  h("p", null, `Started ${plural(started, "new run")}.`, skipped > 0 && ` Skipped ${plural(skipped, "run")} with a successor.`,
    refused.length > 0 && ` ${plural(refused.length, "run")} can't be resubmitted from that step:`),
  refused.slice(0, REFUSALS_SHOWN).map(({ run, reason }) => h("p", null, runLink(run, run.name), ` ${reason}`)));

/**
 * @param {{app: string, workflow: string, device: string, trackingId: string}} filter
 * @param {() => unknown} refresh
 */
export async function resubmitFailures(filter, refresh) {
  const period = select(PERIODS, "24");
  const from = select([["", "The beginning"], ...(await currentSteps(filter.app, filter.workflow).catch(() => []))]);
  const status = h("p", { role: "status" });
  /** @type {Promise<{open: Run[], skipped: number}>} A retry after an error uses the same runs, and not their failed successors. */
  let selection;
  function load() {
    fill(status, "Counting…");
    const loading = selection = failedRuns(filter, period.value).then((runs) => {
      const open = runs.filter(({ properties }) => !properties.successor || properties.reopened);
      return { open, skipped: runs.length - open.length };
    });
    loading.then(({ open, skipped }) => `${plural(open.length, "run")} will be resubmitted.${skipped > 0 ? ` ${plural(skipped, "run")} with a successor will be skipped.` : ""}`,
      (error) => error.message).then((text) => loading === selection && fill(status, text));
  }
  period.addEventListener("change", load);
  load();
  const narrowed = (filter.device || filter.trackingId) && " Only the runs that match the list's device and tracking ID are selected.";
  const dialog = formDialog({
    title: "Resubmit the failed runs?",
    content: [
      h("p", null, "Each gets a new run of the current version.", narrowed),
      labeled("Failed in", period), labeled("From step", from, "The results before this step are kept, and the calls from it on are repeated."), status,
    ],
    action: "Resubmit",
    async run() {
      const { open, skipped } = await selection;
      const result = await resubmitEach(open, from.value ? { from: from.value, currentVersion: true } : {}, (progress) => {
        fill(status, progress);
        return dialog.open;
      });
      refresh();
      if (!dialog.open) return;
      dialog.close();
      showResult({ ...result, skipped: skipped + result.skipped });
    },
  });
}
