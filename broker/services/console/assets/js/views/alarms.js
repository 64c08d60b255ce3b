// Stored alarms: their list with filters, and acknowledging, clearing and muting them.

import { formDialog } from "../dialog.js";
import { append, empty, fill, h, panel, problem } from "../dom.js";
import { count, date } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { badge, button, labeled, loadInto, note, plural, select, textInput } from "../widgets.js";
import { covers, muteDialog, muteNote, mutesPanel } from "./alarm-mutes.js";

/** @typedef {Record<string, any>} Alarm As `GET /hub/alarms` returns it. */

const REFRESH_MS = 5000;
const PAGE_ALARMS = 50;
const DEVICE_PAGE_ALARMS = 5;
/** @type {Record<string, "bad" | "warn" | "">} */
const SEVERITY_COLORS = { critical: "bad", warning: "warn", info: "" };
/** @type {[string, string][]} */
export const SEVERITIES = [["warning", "Warning"], ["critical", "Critical"], ["info", "Info"]];
/** @type {Record<string, string>} */
const CLEAR_REASONS = { ruleRemoved: "the rule was removed", deviceDeleted: "the device was deleted", deviceDisabled: "the device was disabled", deviceUntargeted: "the rule no longer covers the device" };

/** @param {string} severity */
export const severityBadge = (severity) => badge(SEVERITY_COLORS[severity] ?? "", severity);

/**
 * One badge for the active alarms of a device, or false.
 * @param {Alarm[]} active The most severe first.
 */
export const alarmsBadge = (active) => active.length > 0 &&
  Object.assign(badge(SEVERITY_COLORS[active[0].severity] ?? "", plural(active.length, "alarm")), { title: active.map(({ rule, severity }) => `${rule} (${severity})`).join(", ") });

/**
 * The page of an alarm's device or topic, or null if the user may not open it.
 * @param {Alarm} alarm
 */
export function subjectAddress({ deviceId, topic }) {
  if (topic === undefined) return `#/devices/${encodeURIComponent(deviceId)}`;
  return store.session.may.listen ? `#/topics/${encodeURIComponent(topic)}` : null;
}

/**
 * Says that an answer is incomplete, or returns false.
 * @param {{missingPartitions?: number[], missingNodes?: number[]}} answer
 */
export function missingNotice({ missingPartitions = [], missingNodes = [] }) {
  const texts = [
    missingPartitions.length > 0 && `Alarms may be missing: no answer from partition ${missingPartitions.join(", ")}.`,
    missingNodes.length > 0 && `Refusals and disconnects may be missing: no answer from node ${missingNodes.join(", ")}.`,
  ].filter(Boolean);
  return texts.length > 0 && problem(texts.join("\n"));
}

/**
 * The description of an alarm, and the values that have raised it.
 * @param {Alarm} alarm
 */
export function alarmText({ description, values, kind, since }) {
  const found = Object.entries(values ?? {}).map(([name, item]) => `${name.replace(/^\$body\./, "")} = ${JSON.stringify(item)}`);
  return [description, ...found, kind === "silence" && `silent since ${date(Date.parse(since))}`].filter(Boolean).join(" · ");
}

/**
 * @param {string} verb
 * @param {string | null} time
 * @param {string | null} by
 * @param {string} [remark]
 */
const step = (verb, time, by, remark) =>
  time && h("p", { class: "note" }, `${verb} ${date(Date.parse(time))}`, by && ` by ${by}`, remark && `: ${remark}`);

/** @param {{by: string, at: string, error: string}} failure */
const failedNotification = ({ by, at, error }) => h("p", { class: "failed" }, `The notification by ${by} failed ${date(Date.parse(at))}: ${error}`);

const noteInput = () => h("textarea", { rows: "3", maxlength: "1024" });

/**
 * @param {Alarm} alarm
 * @param {"Acknowledge" | "Clear"} action
 * @param {() => unknown} onChanged
 */
function changeButton(alarm, action, onChanged) {
  const [path, effect] = action === "Clear"
    ? ["clear", "The alarm ends. If its cause persists, it is raised again."]
    : ["ack", "Others see that you know of this alarm. Acknowledging doesn't clear it."];
  const ask = () => {
    const text = noteInput();
    const run = async () => {
      await hub.call("POST", `hub/alarms/${encodeURIComponent(alarm.id)}/${path}`, { note: text.value.trim() });
      await onChanged();
    };
    formDialog({ title: `${action} ${alarm.rule} of ${alarm.deviceId}`, content: [h("p", null, effect), labeled("Note", text, "Optional.")], action, run });
  };
  return h("button", { type: "button", "data-key": `${path} ${alarm.id}`, onclick: ask }, action);
}

/**
 * @param {Alarm[]} alarms
 * @param {(() => unknown) | false} onChanged False offers no actions.
 * @param {import("./alarm-mutes.js").Mute[]} [mutes]
 */
export const alarmCards = (alarms, onChanged, mutes = []) =>
  h("ul", { class: "alarm-cards" }, alarms.map((alarm) => h("li", { class: `alarm-card ${alarm.state} ${alarm.severity}` },
    h("div", null,
      h("p", { class: "title" }, h("a", { class: "name-link", href: subjectAddress(alarm) }, alarm.topic ?? alarm.deviceId), alarm.topic && h("span", { class: "faint" }, "MQTT topic"),
        alarm.series && h("code", { title: "Series" }, alarm.series), alarm.id && h("b", null, alarm.rule),
        severityBadge(alarm.severity), badge(alarm.state === "cleared" ? "good" : "", alarm.state), alarm.isMuted && badge("", "muted")),
      h("p", null, alarmText(alarm)),
      step("Measured", alarm.measuredAt, null),
      step("Raised", alarm.raisedAt, alarm.raisedBy),
      step("Acknowledged", alarm.acknowledgedAt, alarm.acknowledgedBy, alarm.acknowledgeNote),
      step("Cleared", alarm.clearedAt, alarm.clearedBy, alarm.clearNote ?? CLEAR_REASONS[alarm.clearReason]),
      !alarm.clearedAt && mutes.filter((mute) => covers(mute, alarm)).map(muteNote),
      alarm.failedNotifications?.map(failedNotification)),
    onChanged && h("div", { class: "buttons" }, !alarm.acknowledgedAt && changeButton(alarm, "Acknowledge", onChanged), !alarm.clearedAt && changeButton(alarm, "Clear", onChanged),
      !alarm.clearedAt && !alarm.isMuted && h("button", { type: "button", "data-key": `mute ${alarm.id}`, onclick: () => muteDialog(alarm, onChanged) }, "Mute")))));

/**
 * A live list, a page at a time.
 * @param {() => Record<string, string | number>} filter
 * @param {(mutes: import("./alarm-mutes.js").Mute[]) => import("../widgets.js").Content} ifEmpty
 * @param {object} [listeners]
 * @param {() => unknown} [listeners.onChanged] Is called after an action, instead of refreshing the list.
 * @param {(alarms: Alarm[]) => void} [listeners.onFirstPage]
 */
function alarmList(filter, ifEmpty, { onChanged, onFirstPage } = {}) {
  const element = h("div");
  /** @type {string[]} The cursors of the pages after the first, up to the current page. */
  let cursors = [];
  /** @param {string[]} wanted */
  const turnTo = (wanted) => {
    cursors = wanted;
    loader.refresh();
  };
  const request = async () => {
    const parameters = Object.fromEntries(Object.entries(filter()).filter(([, value]) => value !== ""));
    const page = cursors.length, path = hub.withQuery("hub/alarms", { ...parameters, after: cursors.at(-1) });
    const [alarms, { mutes }] = await Promise.all([hub.call("GET", path), hub.call("GET", "hub/alarm-mutes")]);
    return { page, parameters, mutes, ...alarms };
  };
  const loader = loadInto(element, request, (answer) => {
    const { alarms, total, next, page, mutes } = answer;
    if (page === 0) onFirstPage?.(alarms);
    if (total === 0 && page === 0) return missingNotice(answer) || ifEmpty(mutes);
    return [
      missingNotice(answer),
      alarmCards(alarms, store.session.may.operateAlarms && (onChanged ?? (() => loader.refresh())), mutes),
      h("div", { class: "list-foot" }, alarms.length < total && `${count(alarms.length)} of `, plural(total, "alarm"), h("span", { class: "spring" }),
        page > 0 && button("Newer", () => turnTo(cursors.slice(0, page - 1))), next && button("Older", () => turnTo([...cursors.slice(0, page), next]))),
    ];
  }, REFRESH_MS);
  return { ...loader, element, restart: () => turnTo([]) };
}

/** Leads to the rules. Users who can't change them are told who can. */
export const rulesLink = () =>
  (store.session.may.changeSettings ? h("a", { class: "button", href: "#/alarm-rules" }, "Set up alarm rules") : h("p", { class: "note" }, "The hub's owners set up the rules."));

/**
 * The alarms of a device that need attention.
 * @param {string} id
 * @returns {{element: HTMLElement, leave: () => void}}
 */
export function deviceAlarms(id) {
  const list = alarmList(() => ({ deviceId: id, limit: DEVICE_PAGE_ALARMS }), (mutes) =>
    [note("No alarm needs attention."), mutes.filter((mute) => covers(mute, { deviceId: id })).map(muteNote)]);
  const all = h("a", { class: "header-link", href: `#/alarms?state=all&deviceId=${encodeURIComponent(id)}` }, "All its alarms");
  const mute = store.session.may.operateAlarms && button("Mute device", () => muteDialog({ deviceId: id }, list.refresh), "quiet");
  return { element: panel("Alarms", [mute, all], list.element), leave: list.leave };
}

/**
 * Acknowledges the alarms that match a filter, on all pages of the list.
 * @param {Record<string, string>} filter
 * @param {string} raisedUntil The time of the newest alarm that the user has seen.
 * @param {(answer: {acknowledged: number, missingPartitions: number[]}) => unknown} onDone
 */
function acknowledgeAll({ deviceId, rule, severity, state }, raisedUntil, onDone) {
  const named = Object.entries({ deviceId, rule, severity, state: state === "all" ? "open" : state }).filter(([, wanted]) => wanted !== "");
  const scope = [deviceId && `of the device ${deviceId}`, rule && `of the rule ${rule}`, severity && `with the severity ${severity}`].filter(Boolean).join(", ");
  const subject = ["All", ["active", "cleared"].includes(state) && state, "alarms", scope].filter(Boolean).join(" ");
  const text = noteInput();
  formDialog({
    title: "Acknowledge all matching alarms",
    content: [h("p", null, `${subject} are acknowledged, on all pages. Alarms raised after ${date(Date.parse(raisedUntil))} are left out.`), labeled("Note", text, "Optional.")],
    action: "Acknowledge",
    run: async () => onDone(await hub.call("POST", "hub/alarms/ack", { ...Object.fromEntries(named), raisedUntil, note: text.value.trim() })),
  });
}

/**
 * The page `#/alarms`. The parameters of its address are the first filters.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function alarms(element) {
  const inputs = {
    deviceId: textInput({ value: router.parameter("deviceId") }),
    rule: textInput({ value: router.parameter("rule") }),
    state: select([["open", "Needs attention"], ["active", "Active"], ["cleared", "Cleared"], ["all", "All"]], router.parameter("state")),
    severity: select([["", "Any"], ...SEVERITIES], router.parameter("severity")),
    acknowledged: select([["", "Any"], ["false", "No"], ["true", "Yes"]], router.parameter("acknowledged")),
  };
  const values = () => Object.fromEntries(Object.entries(inputs).map(([name, input]) => [name, input.value.trim()]));
  let chosen = values();
  const explanation = "Rules raise an alarm when a value crosses a threshold or a device falls silent. An alarm needs attention until it is both cleared and acknowledged.";
  const outcome = h("div", { role: "status" });
  let newest = "";
  const refresh = () => Promise.all([list.refresh(), mutes.refresh()]);
  const acknowledge = button("Acknowledge all", () => acknowledgeAll(chosen, newest, (answer) => {
    fill(outcome, note(`Acknowledged ${plural(answer.acknowledged, "alarm")}.`), missingNotice(answer));
    return list.refresh();
  }));
  const onFirstPage = (/** @type {Alarm[]} */ shown) => {
    newest = shown.map((alarm) => alarm.raisedAt).sort().at(-1);
    acknowledge.disabled = shown.length === 0 || chosen.acknowledged === "true";
  };
  acknowledge.disabled = true;
  const list = alarmList(() => ({ ...chosen, limit: PAGE_ALARMS }), () => empty("bell", "No matching alarms", explanation, rulesLink()), { onChanged: refresh, onFirstPage });
  const mutes = mutesPanel(() => chosen, refresh);
  const onchange = () => {
    chosen = values();
    fill(outcome);
    list.restart();
  };
  const filters = h("div", { class: "filters alarm-filters", onchange }, labeled("Device", inputs.deviceId), labeled("Rule", inputs.rule),
    labeled("State", inputs.state), labeled("Severity", inputs.severity), labeled("Acknowledged", inputs.acknowledged));
  append(element, [h("div", { class: "page" }, panel("Alarms", store.session.may.operateAlarms && acknowledge, filters, outcome, list.element), mutes.element)]);
  return { leave: () => [list, mutes].forEach((part) => part.leave()) };
}
