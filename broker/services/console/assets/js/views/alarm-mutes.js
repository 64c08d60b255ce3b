// Mutes, which hold back the notifications of a device or a rule until a time.

import { confirmDialog, formDialog } from "../dialog.js";
import { h, panel } from "../dom.js";
import { date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { button, dataTable, labeled, loadInto, note, select, textInput } from "../widgets.js";

/** @typedef {{id: string, deviceId: string | null, rule: string | null, until: string, by: string | null, note: string | null}} Mute */

const REFRESH_MS = 5000;
/** @type {[string, string][]} */
const DURATIONS = [["1h", "In 1 hour"], ["4h", "In 4 hours"], ["1d", "In 1 day"], ["7d", "In 7 days"], ["", "At a time"]];

/**
 * @param {{deviceId?: string, rule?: string}} subject What the form proposes.
 * @param {() => unknown} onChanged
 */
export function muteDialog(subject, onChanged) {
  const device = textInput({ value: subject.deviceId }), rule = textInput({ value: subject.rule }), remark = textInput({ maxlength: "1024" });
  const lasts = select(DURATIONS), until = h("input", { type: "datetime-local" });
  const untilField = labeled("End time", until, "At most 30 days from now.");
  const showEnd = () => {
    until.required = lasts.value === "";
    untilField.hidden = !until.required;
  };
  lasts.addEventListener("change", showEnd);
  showEnd();
  async function run() {
    const [deviceId, name, text] = [device, rule, remark].map((input) => input.value.trim() || undefined);
    if (!deviceId && !name) throw new Error("Enter a device or a rule. The device * stands for all devices.");
    const end = lasts.value ? { for: lasts.value } : { until: new Date(until.value).toISOString() };
    await hub.call("POST", "hub/alarm-mutes", { deviceId, rule: name, note: text, ...end });
    await onChanged();
  }
  formDialog({
    title: "Mute alarms",
    content: [
      h("p", null, "Alarms are still raised and listed, but nobody is notified. An alarm that is active at the end is notified then."),
      labeled("Device", device, "An ID, or a prefix such as `hall-2-*`. Leave it empty for all devices."),
      labeled("Rule", rule, "Leave it empty for all rules."),
      labeled("Ends", lasts), untilField, labeled("Note", remark, "Optional."),
    ],
    action: "Mute",
    run,
  });
}

/**
 * Whether a mute holds back the events of a device's new alarms. Without `rule`, a mute of any rule counts.
 * @param {Mute} mute
 * @param {{deviceId?: string, rule?: string}} subject
 * @returns {boolean}
 */
export function covers(mute, { deviceId = "", rule }) {
  const pattern = mute.deviceId;
  const isOfSameKind = pattern?.startsWith("mqtt/") === deviceId.startsWith("mqtt/");
  const hasDevice = !pattern || (pattern.endsWith("*") ? isOfSameKind && deviceId.startsWith(pattern.slice(0, -1)) : pattern === deviceId);
  return hasDevice && (!mute.rule || !rule || mute.rule === rule);
}

/** @type {(mute: Mute) => HTMLElement} */
export const muteNote = (mute) => h("p", { class: "note" },
  `New alarms${mute.rule ? ` of ${mute.rule}` : ""} are muted until ${date(Date.parse(mute.until))}`, mute.by && ` by ${mute.by}`, mute.note && `: ${mute.note}`);

/**
 * The list of mutes.
 * @param {() => {deviceId?: string, rule?: string}} subject What a new mute proposes.
 * @param {() => unknown} onChanged
 */
export function mutesPanel(subject, onChanged) {
  const mayChange = Boolean(store.session.may.operateAlarms);
  const list = h("div");
  /** @param {Mute} mute */
  const end = (mute) => confirmDialog("End this mute?", "Its alarms that are still active are notified now.", "End mute", async () => {
    await hub.call("DELETE", `hub/alarm-mutes/${encodeURIComponent(mute.id)}`);
    await onChanged();
  });
  /** @param {{mutes: Mute[]}} answer */
  const render = ({ mutes }) => (mutes.length === 0 ? note("Nothing is muted.") : dataTable("Mutes", mutes, [
    ["Device", (mute) => mute.deviceId ?? "all", "wraps"],
    ["Rule", (mute) => mute.rule ?? "all", "wraps"],
    ["Until", (mute) => date(Date.parse(mute.until))],
    ["By", (mute) => [mute.by, mute.note].filter(Boolean).join(": "), "wraps"],
    mayChange && ["Actions", (mute) => button("End", () => end(mute), "quiet"), "actions"],
  ]));
  const loader = loadInto(list, () => hub.call("GET", "hub/alarm-mutes"), render, REFRESH_MS);
  return { ...loader, element: panel("Mutes", mayChange && button("Add mute", () => muteDialog(subject(), onChanged)), list) };
}
