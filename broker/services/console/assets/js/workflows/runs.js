// The paths and shapes of the workflow API, and how statuses and durations are shown.

import { h } from "../dom.js";
import { millis } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge } from "../widgets.js";

/**
 * @typedef {{code?: string, message?: string}} Failure
 * @typedef {{status: string, startTime: string, endTime?: string, error?: Failure, outputs?: any}} Progress
 * @typedef {object} ResultDetails
 * @property {string} name
 * @property {string} [type]
 * @property {string} [code]
 * @property {string} [dueTime]
 * @property {any} [inputs]
 * @property {boolean} [inputsHidden]
 * @property {boolean} [outputsHidden]
 * @property {any} [trackedProperties]
 * @property {{scopeName: string, itemIndex: number}[]} [repetitionIndexes]
 * @property {{startTime: string, code: string, error?: Failure}[]} [retryHistory]
 * @typedef {Progress & ResultDetails} Result One execution of a step.
 * @typedef {{predecessor?: {name: string}, successor?: {name: string}, reopened?: boolean, failedStep?: {name: string, error: Failure}}} Repair
 * @typedef {object} Run The runs in a list have no definition, trigger and steps.
 * @property {string} name
 * @property {string} app
 * @property {Progress & Repair & {device?: string, correlation?: {clientTrackingId: string}, workflow: {name: string}, trigger?: Result}} properties
 * @property {any} [definition] An orchestration of Durable Functions has none.
 * @property {Result[]} [steps]
 * @property {boolean} [hasContent]
 * @typedef {{value: Run[], nextLink?: string, skipToken?: string, unavailable?: unknown[]}} Page
 */

export const REFRESH_MS = 2000;

/** @type {Record<string, "good" | "warn" | "bad">} */
const TONES = { Succeeded: "good", Enabled: "good", Running: "warn", Waiting: "warn", Suspended: "warn", Failed: "bad", TimedOut: "bad" };

/** @param {string} status */
export const toneOf = (status) => TONES[status] ?? "";

/** @param {Progress} progress */
export const isActive = ({ status }) => toneOf(status) === "warn";

/** @param {Progress} progress */
export const hasFailed = ({ status }) => toneOf(status) === "bad";

/** @param {string} status */
export const statusBadge = (status) => badge(toneOf(status), status);

/**
 * A path of the REST API. The pages of the console have the same paths.
 * @param {...string} parts
 */
export const pathOf = (...parts) => ["workflows", ...parts.map(encodeURIComponent)].join("/");

/** @type {(app: string, name: string) => HTMLElement} */
export const workflowLink = (app, name) => h("a", { class: "name-link", href: `#/${pathOf(app, name)}` }, `${app}/${name}`);

/** @type {(run: Run, id: string) => string} The path of a run of the same workflow. */
export const runPath = ({ app, properties }, id) => pathOf(app, properties.workflow.name, "runs", id);

/** @type {(run: Run, id: string, text?: string) => HTMLElement} */
export const runLink = (run, id, text = id) => h("a", { class: "name-link", title: id, href: `#/${runPath(run, id)}` }, text);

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
 * The tracking ID, or the instance ID of an orchestration. Empty if it only repeats the run's ID.
 * @param {Run} run
 */
export function trackingIdOf({ name, properties }) {
  const id = properties.correlation?.clientTrackingId ?? "";
  return id === name ? "" : id;
}

/** @param {Progress} progress */
export const endOf = ({ endTime }) => (endTime ? Date.parse(endTime) : Date.now() + store.skew);

/** @param {Progress} progress */
export function durationOf(progress) {
  if (!progress.startTime || !progress.endTime || progress.status === "Skipped") return "";
  const ms = endOf(progress) - Date.parse(progress.startTime);
  if (ms < 1000) return `${ms} ms`;
  if (ms < 90_000) return millis(ms);
  const hours = ms / 3_600_000;
  if (hours < 1.5) return `${Math.round(hours * 60)} min`;
  return hours < 48 ? `${hours.toFixed(1)} h` : `${(hours / 24).toFixed(1)} d`;
}
