// The audit log of all nodes.

import { append, empty, fill, h, panel } from "../dom.js";
import { count, date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, dataTable, labeled, loadInto, note, select, textInput } from "../widgets.js";

const ENTRIES_MAX = 1000;
const HOUR_MS = 3_600_000;
const OUTCOME_COLORS = { done: "good", refused: "bad", failed: "warn", unknown: "warn" };

/** @typedef {{time: string, caller: string, address: string, action: string, object: string, outcome: string, node?: number}} Entry */

/**
 * The newest entries of the last hours, newest first, and the nodes that didn't answer.
 * @param {number} hours
 * @returns {Promise<{entries: Entry[], missing: number[], replicaError?: string}>}
 */
async function request(hours) {
  const since = Math.floor(Date.now() + store.skew - hours * HOUR_MS);
  const answer = await hub.call("GET", `hub/audit?since=${since}&limit=${ENTRIES_MAX}`);
  return { entries: [...answer.entries].reverse(), missing: answer.missing, replicaError: answer.replicaError };
}

/** @param {Entry[]} entries */
const entryTable = (entries) =>
  dataTable("Audit log", entries, [
    ["Time", (entry) => date(Date.parse(entry.time)), "nowrap"],
    ["Caller", (entry) => entry.caller, "wraps"],
    ["Action", (entry) => entry.action, "nowrap"],
    ["Object", (entry) => h("code", null, entry.object), "wraps"],
    ["Outcome", (entry) => badge(OUTCOME_COLORS[entry.outcome] ?? "", entry.outcome)],
    ["Address", (entry) => entry.address, "only-wide note"],
    ["Node", (entry) => entry.node, "only-wide num"],
  ]);

/**
 * The page `#/audit`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function audit(element) {
  const period = select([["1", "Last hour"], ["24", "Last 24 hours"], ["168", "Last 7 days"], ["720", "Last 30 days"]], "24");
  const outcome = select([["", "Any outcome"], ["done", "Done"], ["refused", "Refused"], ["failed", "Failed"], ["unknown", "Unknown"]]);
  const search = textInput({ type: "search", placeholder: "Caller, action, object or address" });
  const list = h("div");
  const matches = h("div");
  /** @type {Entry[]} */
  let loaded = [];

  function showMatches() {
    const text = search.value.trim().toLowerCase();
    const hasText = (/** @type {Entry} */ entry) => [entry.caller, entry.action, entry.object, entry.address].some((value) => value?.toLowerCase().includes(text));
    const found = loaded.filter((entry) => hasText(entry) && ["", entry.outcome].includes(outcome.value));
    fill(matches, entryTable(found), h("div", { class: "list-foot" }, `${count(found.length)} of ${count(loaded.length)} shown`));
  }

  const loader = loadInto(list, () => request(Number(period.value)), ({ entries, missing, replicaError }) => {
    loaded = entries;
    showMatches();
    return [
      missing.length > 0 && h("p", { class: "problem", role: "alert" }, `The entries of node ${missing.join(", ")} are missing unless they were replicated, because it didn't answer.`),
      replicaError !== undefined && h("p", { class: "problem", role: "alert" }, `The replicated entries of lost and former nodes can't be read: ${replicaError}`),
      entries.length > 0 ? matches : empty("list", "No entries", "The audit log has no entries in this period."),
      entries.length >= ENTRIES_MAX && note(`Only the newest ${count(ENTRIES_MAX)} entries were searched. \`fleetline audit\` prints more.`),
    ];
  });
  period.addEventListener("change", loader.refresh);
  outcome.addEventListener("change", showMatches);
  search.addEventListener("input", showMatches);
  const filters = h("div", { class: "filters" }, labeled("Search", search), labeled("Outcome", outcome), labeled("Period", period), button("Refresh", loader.refresh));
  append(element, [h("div", { class: "page" }, panel("Audit log", null, filters, list))]);
  return loader;
}
