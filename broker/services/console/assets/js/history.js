// Reads the history of a device or an MQTT topic through the REST API.

import { parseResponse } from "./exact-json.js";
import * as hub from "./hub.js";

const CSV_PAGE_ROWS = 10_000;
/** A download is collected in the browser's memory. */
const CSV_CHARACTERS_MAX = 100_000_000;
/** The first line of CSV. A field's name can have a line break, between quotes. */
const CSV_HEADER = /^(?:"[^"]*"|[^"\n])*\n/;
const DEVICE_FIELD = "$connectionDeviceId";

/** @typedef {{name: string, path: string, parameters: Record<string, string>}} Source A device or a topic. */
/** @typedef {{since?: string | number, until?: number}} Range Milliseconds since 1970, or an age such as `24h`. */
/** @typedef {{rows: any[], continuation: string | null, retainedFrom: string, partlyExpired: boolean, note?: string}} Page */

/**
 * @param {string} id
 * @returns {Source}
 */
export const deviceSource = (id) => ({ name: id, path: `hub/devices/${encodeURIComponent(id)}/history`, parameters: {} });

/**
 * @param {string} topic
 * @returns {Source}
 */
export const topicSource = (topic) => ({ name: topic, path: "hub/mqtt/history", parameters: { topic } });

/**
 * @param {Source} source
 * @param {Record<string, any>} parameters
 * @returns {Promise<Page>}
 */
export const readHistory = (source, parameters) => hub.call("GET", hub.withQuery(source.path, { ...source.parameters, ...parameters }));

/**
 * A row of a history in the form that `record-details.js` shows.
 * @param {any} row
 * @returns {import("./record-details.js").StreamRecord}
 */
export function toRecord(row) {
  const common = { at: Date.parse(row.time), offset: row.offset, properties: row.properties, system: row.system ?? {} };
  if (row.body === undefined) return { ...common, kind: "base64", body: row.base64, bytes: atob(row.base64).length };
  // Like the hub, this ignores a byte order mark and padding.
  const json = row.body.replace(/^\uFEFF/, "").split("\0")[0];
  const body = parseResponse(json);
  const bytes = new TextEncoder().encode(row.body).length;
  return body === null ? { ...common, kind: "text", body: row.body, bytes } : { ...common, kind: "json", body, text: json, bytes };
}

/**
 * Saves the rows of some sources as one file, each source's oldest first. The hub writes every cell. An error saves nothing.
 * @param {Source[]} sources
 * @param {Record<string, any>} query The range, the mapping and the fields.
 * @returns {Promise<{isPartlyExpired: boolean}>}
 */
export async function downloadCsv(sources, query) {
  const isComparison = sources.length > 1;
  if (isComparison && query.field.length === 0) throw new Error("Choose the fields to download.");
  const format = { format: "spreadsheet", timeZone: new Intl.DateTimeFormat().resolvedOptions().timeZone };
  const parameters = { ...query, field: isComparison ? [DEVICE_FIELD, ...query.field] : query.field, ...format, limit: CSV_PAGE_ROWS };
  const parts = [];
  let characters = 0, isPartlyExpired = false;
  for (const source of sources) {
    let continuation = null;
    do {
      const { text, headers } = await hub.ask("GET", hub.withQuery(source.path, { ...source.parameters, ...parameters, continuation }));
      // Each page starts with the header line, so only a broken connection leaves it empty.
      if (text === "") throw new Error("The download was interrupted. Try again.");
      characters += text.length;
      if (characters > CSV_CHARACTERS_MAX) throw new Error("The file would exceed 100 MB. Choose a shorter range, or use the CLI.");
      parts.push(parts.length === 0 ? text : text.replace(CSV_HEADER, ""));
      isPartlyExpired ||= headers.get("x-partly-expired") === "true";
      continuation = headers.get("x-ms-continuation");
    } while (continuation);
  }
  // The browser has dropped the byte order mark of each page.
  const href = URL.createObjectURL(new Blob(["\uFEFF", ...parts], { type: "text/csv" }));
  const name = isComparison ? "comparison" : sources[0].name.replaceAll(/[^\w.-]/g, "_");
  Object.assign(document.createElement("a"), { href, download: `${name}.csv` }).click();
  setTimeout(() => URL.revokeObjectURL(href));
  return { isPartlyExpired };
}
