// The list of a device's or a topic's messages in a time range: the newest messages, and older messages on request.

import * as api from "../api.js";
import { empty, fill, h, panel, problem, setText } from "../dom.js";
import { bytes, count, date } from "../format.js";
import { readHistory, toRecord } from "../history.js";
import { bodyText, recordRow } from "../record-details.js";
import { button, plural } from "../widgets.js";

/** @typedef {import("../record-details.js").StreamRecord} StreamRecord */

const REFRESH_MS = 4000;
const PAGE_RECORDS = 120;
/** The rows that are shown until the user asks for older messages. */
const ROWS_SHOWN = 20;
/** When new messages make the list longer than this, it starts again. */
const RECORDS_MAX = 5000;

/** @param {StreamRecord} record */
const row = (record) => recordRow(record, h("span", null, date(record.at)), h("code", null, bodyText(record)),
  [`@ ${count(record.offset)}`, bytes(record.bytes)].map((text) => h("span", { class: "num faint" }, text)));

/**
 * @param {import("../history.js").Source} source
 * @param {import("../history.js").Range} range
 * @param {(records: StreamRecord[], page: import("../history.js").Page) => void} onPoll Gets the messages, newest first.
 */
export function telemetryList(source, range, onPoll) {
  const list = h("div");
  const nothing = h("div");
  const status = h("span", null, "Searching…");
  const older = button("Load older messages", loadOlder);
  older.hidden = true;
  const element = panel("Messages", null, nothing, list, h("div", { class: "list-foot" }, status, h("span", { class: "spring" }), older));
  /** @type {StreamRecord[]} Newest first, without a gap. */
  let records = [];
  /** @type {string | null} Where the messages before `records` continue. */
  let continuation = null;
  let rowsMax = ROWS_SHOWN;
  let isLeft = false;

  /** @param {Record<string, any>} parameters */
  const read = (parameters) => readHistory(source, { ...range, order: "newest", limit: PAGE_RECORDS, ...parameters });

  /** Rows that stay are left alone, so that they keep their focus and their details. */
  function show() {
    const wanted = new Map(records.slice(0, rowsMax).map((record) => [String(record.offset), record]));
    for (const child of [...list.children]) if (!wanted.has(child.getAttribute("data-offset"))) child.remove();
    let next = list.firstElementChild;
    for (const [offset, record] of wanted) {
      if (next?.getAttribute("data-offset") === offset) next = next.nextElementSibling;
      else list.insertBefore(row(record), next);
    }
    const reason = continuation ? "The search has not reached the start of the range yet." : "No stored message lies in this range.";
    fill(nothing, wanted.size === 0 && empty("overview", "No messages", reason));
    setText(status, plural(wanted.size, "message"));
    older.hidden = continuation === null && records.length <= rowsMax;
  }

  /** @param {import("../history.js").Page} page */
  function takeNewest(page) {
    const newest = records[0]?.offset ?? -1;
    const added = page.rows.filter(({ offset }) => offset > newest).map(toRecord);
    const hasOverlap = added.length < page.rows.length;
    if (hasOverlap && rowsMax > ROWS_SHOWN && records.length < RECORDS_MAX) {
      records = [...added, ...records];
      rowsMax += added.length;
    } else {
      [records, continuation, rowsMax] = [page.rows.map(toRecord), page.continuation, ROWS_SHOWN];
    }
  }

  let isFirst = true;
  async function loadNewest() {
    // One message shows whether the list is out of date.
    let page = await read(isFirst ? {} : { limit: 1 });
    const isChanged = isFirst || (page.rows.length > 0 && page.rows[0].offset !== records[0]?.offset);
    if (isChanged && !isFirst) page = await read({});
    if (isLeft) return;
    if (isChanged) takeNewest(page);
    isFirst = false;
    show();
    onPoll(records, page);
  }

  async function loadOlder() {
    const from = continuation;
    older.disabled = true;
    rowsMax = Math.max(rowsMax, records.length) + PAGE_RECORDS;
    try {
      const page = from === null ? null : await read({ continuation: from });
      if (page && continuation === from) [records, continuation] = [[...records, ...page.rows.map(toRecord)], page.continuation];
      show();
    } catch (error) {
      fill(status, problem(error));
    }
    older.disabled = false;
  }

  const stop = api.poll(REFRESH_MS, () => loadNewest().catch((error) => { fill(status, problem(error)); }));
  return { element, leave: () => { isLeft = true; stop(); } };
}
