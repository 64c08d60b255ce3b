// The paths and shapes of the workflow API, and how statuses and durations are shown.

import { h } from "../dom.js";
import { millis } from "../format.js";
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
 * @typedef {object} Run The runs in a list have no definition, trigger and steps.
 * @property {string} name
 * @property {string} app
 * @property {Progress & {device?: string, correlation?: {clientTrackingId: string}, workflow: {name: string}, trigger?: Result}} properties
 * @property {any} [definition] An orchestration of Durable Functions has none.
 * @property {Result[]} [steps]
 * @property {boolean} [hasContent]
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
