// Reads and writes hub settings through the REST API.

import { resultDialog } from "./dialog.js";
import { h } from "./dom.js";
import * as hub from "./hub.js";
import { withCode } from "./widgets.js";

/** How long to wait until this node has applied a change, and how often to look. */
const APPLY_TIMEOUT_MS = 5000;
const APPLY_POLL_MS = 50;

/** @typedef {{value: any, etag: string}} Stored A setting with its version. */

/** @param {string} name */
const path = (name) => `hub/settings/${encodeURIComponent(name)}`;

/**
 * The JSON Schema of each setting, by name.
 * @returns {Promise<Record<string, import("./schema-form.js").Schema>>}
 */
export const schemas = () => hub.call("GET", "hub/settings-schema");

/**
 * @param {string} name
 * @returns {Promise<Stored>}
 */
export async function read(name) {
  const { body, etag } = await hub.ask("GET", path(name));
  return { value: body, etag };
}

/**
 * @param {string} name
 * @param {Stored} changed The new value, with the version that it is based on.
 * @returns {Promise<{access: string[], warnings: string[]}>}
 */
async function put(name, changed) {
  try {
    return await hub.call("PUT", hub.withQuery(path(name), { report: true }), changed.value, { "if-match": changed.etag });
  } catch (error) {
    if (error.status !== 412) throw error;
    throw new Error("The setting has changed since you opened it, so nothing was saved. Reload the page and try again.", { cause: error });
  }
}

/**
 * Replaces a setting, unless it has changed since it was read. Afterwards it shows the warnings, and who has gained or lost access.
 * @param {string} name
 * @param {any} value
 * @param {string} etag The version that `value` is based on.
 * @param {{title: string, content: import("./widgets.js").Content}} [result] The caller's own result, for the same dialog.
 */
export async function write(name, value, etag, result) {
  const { access, warnings } = await put(name, { value, etag });
  // The cluster has stored the change, but this node may apply it a moment later. A failed read doesn't undo the change.
  const deadline = Date.now() + APPLY_TIMEOUT_MS;
  const isOld = () => read(name).then((stored) => stored.etag === etag, () => false);
  while (Date.now() < deadline && (await isOld())) await new Promise((resolve) => setTimeout(resolve, APPLY_POLL_MS));
  const report = Object.entries({ Warnings: warnings, "Changes of access": access }).filter(([, lines]) => lines.length > 0).map(reportPart);
  if (result || report.length > 0) resultDialog(result?.title ?? `The setting ${name} is saved`, result?.content, report);
}

/** @param {[string, string[]]} part A heading with its lines. */
const reportPart = ([heading, lines]) => h("section", { class: "report", "aria-label": heading },
  h("h2", null, heading), h("ul", { class: "changes" }, lines.map((line) => h("li", null, withCode(line)))));
