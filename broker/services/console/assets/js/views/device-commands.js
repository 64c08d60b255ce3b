// A device's cloud-to-device messages: those that wait, and how the others have ended.

import { confirmDialog } from "../dialog.js";
import { h, panel } from "../dom.js";
import { date, duration } from "../format.js";
import { deviceSource, readHistory } from "../history.js";
import * as hub from "../hub.js";
import { badge, button, dataTable, loadInto, note } from "../widgets.js";

const REFRESH_MS = 10_000;
const OUTCOMES_MAX = 20;
const BODY_CHARS_MAX = 60;

/** @type {Record<string, ["" | "good" | "warn" | "bad", string]>} The badge of each type of event. */
const OUTCOMES = {
  commandCompleted: ["good", "completed"],
  commandRejected: ["bad", "rejected"],
  commandExpired: ["warn", "expired"],
  commandDeadLettered: ["bad", "delivered too often"],
  commandPurged: ["", "purged"],
};

/** @param {{rows: any[], continuation: string | null}} page */
function render({ rows, continuation }) {
  const cut = continuation !== null && note("The range may have earlier outcomes. Choose a shorter range to see them.");
  if (rows.length === 0) return cut || note("No cloud-to-device message has ended in this range.");
  const outcomes = rows.map((row) => ({ ...JSON.parse(row.body), type: row.type, at: Date.parse(row.time) }));
  return [
    dataTable("Outcomes of cloud-to-device messages", outcomes, [
      ["Time", ({ at }) => date(at)],
      ["Outcome", ({ type }) => badge(OUTCOMES[type]?.[0] ?? "", OUTCOMES[type]?.[1] ?? type)],
      ["Message ID", ({ messageId }) => messageId],
      ["Waited", ({ at, enqueuedTimeUtc }) => duration(Math.max(0, Math.round((at - Date.parse(enqueuedTimeUtc)) / 1000)), 2), "num only-wide"],
    ]),
    cut,
  ];
}

/**
 * @param {string} id
 * @returns {{element: HTMLElement, show: (range: import("../history.js").Range) => void, leave: () => void}}
 */
export function commandOutcomes(id) {
  const body = h("div");
  /** @type {ReturnType<typeof loadInto> | undefined} */
  let loader;
  const leave = () => loader?.leave();
  const show = (/** @type {import("../history.js").Range} */ range) => {
    leave();
    const request = async () => {
      const { rows, continuation } = await readHistory(deviceSource(id), { ...range, kind: "command", order: "newest", limit: OUTCOMES_MAX });
      return { rows, continuation };
    };
    loader = loadInto(body, request, render, REFRESH_MS);
  };
  return { element: panel("Commands", null, body), show, leave };
}

/** @param {{body: string, bodyEncoding: string}} message */
function bodyStart({ body, bodyEncoding }) {
  if (bodyEncoding === "base64") return "(binary)";
  return body.length > BODY_CHARS_MAX ? `${body.slice(0, BODY_CHARS_MAX)}…` : body;
}

/**
 * @param {string} id
 * @param {boolean} mayWithdraw
 * @returns {{element: HTMLElement, leave: () => void}}
 */
export function waitingCommands(id, mayWithdraw) {
  const body = h("div");
  const path = `hub/devices/${encodeURIComponent(id)}/commands`;
  const withdraw = (/** @type {any} */ { messageId, sequenceNumber }) => confirmDialog(
    `Withdraw the message ${messageId || sequenceNumber}?`,
    "It ends as purged. If the device is connected, it may already have received the message.",
    "Withdraw",
    () => hub.call("DELETE", `${path}/${sequenceNumber}`).then(loader.refresh),
  );
  const table = (/** @type {any[]} */ messages) => (messages.length === 0 ? note("No cloud-to-device message waits.") : dataTable("Waiting cloud-to-device messages", messages, [
    ["Message ID", ({ messageId }) => messageId],
    ["Body", bodyStart],
    ["Sent", ({ enqueuedTimeUtc }) => date(Date.parse(enqueuedTimeUtc)), "only-wide"],
    ["Expires", ({ expiryTimeUtc }) => date(Date.parse(expiryTimeUtc))],
    ["Action", (message) => mayWithdraw && button("Withdraw", () => withdraw(message), "quiet")],
  ]));
  /** @type {ReturnType<typeof loadInto>} */
  const loader = loadInto(body, () => hub.call("GET", path), table, REFRESH_MS);
  return { element: panel("Waiting commands", null, body), leave: loader.leave };
}
