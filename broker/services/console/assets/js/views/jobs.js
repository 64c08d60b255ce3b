// Scheduled jobs: the list, and one job with its failed devices.

import { confirmDialog } from "../dialog.js";
import { append, empty, h, panel } from "../dom.js";
import { count, date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, dataTable, detailHeading, facts, link, loadInto, note } from "../widgets.js";

const REFRESH_MS = 2000;
const JOBS_MAX = 100;
const FAILURES_MAX = 100;
const STATUS_COLORS = { running: "good", completed: "good", failed: "bad", cancelled: "warn" };

/** @typedef {Record<string, any>} Job A job as `GET /jobs/v2/{job}` returns it. */

/** @param {Job} job */
function status(job) {
  const hasFailures = job.status === "completed" && job.deviceJobStatistics?.failedCount > 0;
  return hasFailures ? badge("warn", "completed with failures") : badge(STATUS_COLORS[job.status] ?? "", job.status);
}

/** @param {Job} job */
const work = (job) => (job.cloudToDeviceMethod ? `Method ${job.cloudToDeviceMethod.methodName}` : "Twin update");
/** @param {Job} job */
const target = (job) => (job.retryOf ? ["The failed devices of ", link("jobs", job.retryOf)] : h("code", null, job.queryCondition));
/** @param {string} id */
const path = (id) => `jobs/v2/${encodeURIComponent(id)}`;

/**
 * The page `#/jobs`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function jobs(element) {
  const list = h("div");
  const render = (/** @type {Job[]} */ found) => {
    if (found.length === 0) return empty("play", "No jobs", "A job changes the twins of many devices, or invokes a method on them. Create a job with fleetline job.");
    return [
      dataTable("Jobs", found.slice(0, JOBS_MAX), [
        ["Job", (job) => link("jobs", job.jobId), "wraps"],
        ["Status", status],
        ["Does", work, "only-wide"],
        ["Succeeded", (job) => count(job.deviceJobStatistics?.succeededCount), "num"],
        ["Failed", (job) => count(job.deviceJobStatistics?.failedCount), "num"],
        ["Waiting", (job) => count(job.deviceJobStatistics?.pendingCount), "only-wide num"],
        ["Start", (job) => date(Date.parse(job.startTime)), "only-wide nowrap"],
      ]),
      found.length > JOBS_MAX && note(`These are the newest ${JOBS_MAX} jobs. \`fleetline job list\` prints all jobs.`),
    ];
  };
  append(element, [h("div", { class: "page" }, panel("Jobs", null, list))]);
  return loadInto(list, () => hub.firstRows("GET", "jobs/v2/query", JOBS_MAX + 1), render, REFRESH_MS);
}

/**
 * The first failed devices of a job.
 * @param {string} id
 * @returns {Promise<Record<string, any>[]>}
 */
function failuresOf(id) {
  const literal = id.replace(/['\\]/g, "\\$&");
  const query = `SELECT TOP ${FAILURES_MAX} * FROM devices.jobs WHERE jobId = '${literal}' AND status = 'failed'`;
  return hub.firstRows("POST", "devices/query", FAILURES_MAX, { query });
}

/**
 * @param {Job} job
 * @param {() => Promise<void>} refresh
 */
function summary(job, refresh) {
  const cancel = () =>
    confirmDialog(`Cancel ${job.jobId}?`, "The job reaches no further device. The changes that it has made remain.", "Cancel job", () =>
      hub.call("POST", `${path(job.jobId)}/cancel`).then(refresh));
  const statistics = job.deviceJobStatistics ?? {};
  const change = job.cloudToDeviceMethod ? job.cloudToDeviceMethod.payload : { tags: job.updateTwin.tags, desired: job.updateTwin.properties.desired };
  return panel("Job", !job.endTime && store.session.may.cancelJobs && button("Cancel job", cancel, "danger"),
    job.statusMessage && h("p", { class: "pad note" }, job.statusMessage),
    facts([
      ["Status", status(job)],
      ["Devices", target(job)],
      [work(job), h("code", null, JSON.stringify(change))],
      ["Succeeded", count(statistics.succeededCount)],
      ["Failed", count(statistics.failedCount)],
      ["Being called", count(statistics.runningCount)],
      ["Waiting", count(statistics.pendingCount)],
      ["Start", date(Date.parse(job.startTime))],
      ["End", date(Date.parse(job.endTime))],
    ]));
}

/**
 * The page `#/jobs/ID`.
 * @param {HTMLElement} element
 * @param {string[]} parameters
 * @returns {import("../widgets.js").View}
 */
export function job(element, [id]) {
  const content = h("div", { class: "stack" });
  /** @type {Record<string, any>[]} */
  let failures = [];
  async function request() {
    const found = await hub.call("GET", path(id));
    const wanted = Math.min(found.deviceJobStatistics?.failedCount ?? 0, FAILURES_MAX);
    if (failures.length < wanted && store.session.may.twins) failures = await failuresOf(id);
    return { found, failures };
  }
  const loader = loadInto(content, request, (answer) => [
    summary(answer.found, loader.refresh),
    answer.failures.length > 0 && panel("Failed devices", null,
      dataTable("Failed devices", answer.failures, [
        ["Device", (row) => [link("devices", row.deviceId), row.moduleId && ` / ${row.moduleId}`], "wraps"],
        ["Error", (row) => row.error?.description, "wraps"],
      ]),
      note(`At most ${FAILURES_MAX} devices are shown. \`fleetline job retry\` repeats a finished job for all failed devices.`)),
  ], REFRESH_MS);
  append(element, [h("div", { class: "page" }, detailHeading("jobs", id), content)]);
  return { title: id, leave: loader.leave };
}
