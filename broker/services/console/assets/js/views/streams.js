// Named streams: creating and deleting them, their retention, and the state of their partitions.

import { confirmDialog, formDialog } from "../dialog.js";
import { append, empty, h, panel } from "../dom.js";
import { bytes, count, date, value } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { button, dataTable, detailHeading, facts, labeled, link, loadInto, textInput } from "../widgets.js";

const REFRESH_MS = 5000;
const HOUR_MS = 3_600_000;
const MIB = 1024 * 1024;

/** @typedef {Record<string, any>} Stream A stream as `GET /hub/streams` returns it. */

/** @param {string} name */
const path = (name) => `hub/streams/${encodeURIComponent(name)}`;

/** @param {Stream} stream */
function retention(stream) {
  const size = `${count(stream.effectiveRetentionBytes / MIB)} MiB per partition`;
  if (stream.keepAll) return `${stream.compact ? 'compacted' : 'all records'}, full at ${size}`;
  if (stream.refusesWhenFull) return `${value(stream.effectiveRetentionMs / HOUR_MS)} h, full at ${size}`;
  return stream.effectiveRetentionMs ? `${value(stream.effectiveRetentionMs / HOUR_MS)} h or ${size}` : size;
}

/**
 * The inputs for a stream's retention, and a function that reads them.
 * @param {Stream} stream
 */
function retentionFields(stream) {
  const input = (/** @type {number} */ number) => textInput({ type: "number", min: "0", step: "any", value: number ? String(number) : "" });
  const [hours, mebibytes] = [input(stream.retentionMs / HOUR_MS), input(stream.retentionBytes / MIB)];
  const scaled = (/** @type {HTMLInputElement} */ field, /** @type {number} */ unit) => (field.value === "" ? null : Math.round(Number(field.value) * unit));
  return {
    content: [labeled("Retention in hours", hours, "If it is empty, the hub's retention applies."), labeled("MiB per partition", mebibytes, "If it is empty, the hub's limit applies. A stream with its own time refuses records at that limit.")],
    read: () => ({ retentionMs: scaled(hours, HOUR_MS), retentionBytes: scaled(mebibytes, MIB) }),
  };
}

function create() {
  const name = textInput({ required: true });
  const partitions = textInput({ type: "number", min: "1", max: "64", value: "4", required: true });
  const fields = retentionFields({});
  formDialog({
    title: "Add a stream",
    content: [labeled("Name", name), labeled("Partitions", partitions, "The number can't be changed later."), fields.content],
    action: "Add",
    run: async () => {
      // Without the condition, the request would replace the retention of an existing stream.
      const created = await hub.call("PUT", path(name.value.trim()), { partitions: Number(partitions.value), ...fields.read() }, { "if-none-match": "*" });
      router.go(`#/streams/${encodeURIComponent(created.name)}`);
    },
  });
}

/**
 * The page `#/streams`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function streams(element) {
  const list = h("div");
  const render = (/** @type {Stream[]} */ all) => {
    if (all.length === 0) return empty("list", "No named streams", "A named stream has its own partitions and retention. Routes, Event Hubs clients and Kafka clients can use it.");
    return dataTable("Named streams", all, [
      ["Stream", (one) => link("streams", one.name), "wraps"],
      ["Partitions", (one) => count(one.partitions), "num"],
      ["Retention", retention, "wraps"],
    ]);
  };
  append(element, [h("div", { class: "page" }, panel("Named streams", store.session.may.changeStreams && button("Add stream", create, "main-action"), list))]);
  return loadInto(list, () => hub.call("GET", "hub/streams"), render, REFRESH_MS);
}

/**
 * @param {Stream} found
 * @param {() => Promise<void>} refresh
 */
function actions(found, refresh) {
  const change = () => {
    const fields = retentionFields(found);
    formDialog({
      title: `Retention of ${found.name}`,
      content: fields.content,
      action: "Save",
      run: () => hub.call("PATCH", path(found.name), fields.read()).then(refresh),
    });
  };
  const remove = () => confirmDialog(`Delete the stream ${found.name}?`, "Its consumer groups are deleted too.", "Delete", () =>
    hub.call("DELETE", path(found.name)).then(() => router.go("#/streams")));
  return [button("Change retention", change), button("Delete", remove, "danger")];
}

/**
 * The page `#/streams/NAME`.
 * @param {HTMLElement} element
 * @param {string[]} parameters
 * @returns {import("../widgets.js").View}
 */
export function stream(element, [name]) {
  const content = h("div", { class: "stack" });
  const loader = loadInto(content, () => hub.call("GET", path(name)), (found) => [
    panel("Stream", store.session.may.changeStreams && actions(found, loader.refresh),
      h("div", { class: "pad" }, facts([["Partitions", count(found.partitions)], ["Retention", retention(found)]]))),
    panel("Partitions", null, dataTable("Partitions", found.partitionDetails, [
      ["Partition", (one) => String(one.index)],
      ["Leader", (one) => one.error ?? `node ${one.leader}`, "wraps"],
      ["First offset", (one) => count(one.firstOffset), "only-wide num"],
      ["Next offset", (one) => count(one.nextOffset), "num"],
      ["Size", (one) => bytes(one.bytes), "num"],
      ["Last record", (one) => date(Date.parse(one.lastEnqueuedTime)), "only-wide nowrap"],
    ])),
  ], REFRESH_MS);
  append(element, [h("div", { class: "page" }, detailHeading("streams", name), content)]);
  return { title: name, leave: loader.leave };
}
