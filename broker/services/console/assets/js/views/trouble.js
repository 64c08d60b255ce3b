// The devices in trouble: those with active alarms, refused logins or abnormal disconnects.

import { empty, h, icon, panel } from "../dom.js";
import { count, date, time, value } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { loadInto, note, plural, redraw } from "../widgets.js";
import { alarmText, missingNotice, rulesLink, subjectAddress } from "./alarms.js";
import { reasonText } from "./device-health.js";

const REFRESH_MS = 5000;
/** The entries of each kind. */
const ROWS_MAX = 10;
const DETAILS_MAX = 200;

/** @param {number} ms */
const moment = (ms) => (new Date(ms).toDateString() === new Date().toDateString() ? time(ms) : date(ms));

/**
 * @param {(device: string) => boolean} selectOnMap Returns whether the map shows the device.
 * @returns {{element: HTMLElement, leave: () => void}}
 */
export function troublePanel(selectOnMap) {
  const { may } = store.session;
  const notices = h("div"), list = h("div");
  const all = may.telemetry && h("a", { class: "header-link", href: "#/alarms" }, "All alarms");
  const element = panel("Devices in trouble", all, h("div", { class: "feed" }, notices, list));
  element.classList.add("trouble-panel");
  if (!may.devices) {
    list.append(note("You have no permission to see devices."));
    return { element, leave: () => {} };
  }
  /** @type {Map<string, import("./alarms.js").Alarm | undefined>} The listed alarms with their descriptions and values. */
  let details = new Map();

  /** @type {(device: string, level: string, at: number, text: string, topic?: string) => HTMLElement} */
  function row(device, level, at, text, topic) {
    // A device that is on the map is selected there, and its card leads to its page.
    const onclick = (/** @type {MouseEvent} */ event) => { if (!event.ctrlKey && !event.metaKey && selectOnMap(device)) event.preventDefault(); };
    return h("a", { class: `alarm ${level}`, href: device ? subjectAddress({ deviceId: device, topic }) : null, onclick },
      icon("alert", "small"), h("b", null, topic ?? (store.places.get(device)?.label || device || "hub")), h("time", null, moment(at)), h("p", null, text));
  }

  /** @type {(title: string, rows: HTMLElement[]) => import("../widgets.js").Content} */
  const section = (title, rows) => rows.length > 0 && [h("h3", null, title), rows];

  function showNotices() {
    const rows = store.notices.map((notice) => row(notice.device, notice.level, notice.at, typeof notice.value === "number" ? `${notice.text} · ${value(notice.value)}` : notice.text));
    redraw(notices, section("Sent to open consoles", rows));
  }

  /** The trouble list has no descriptions or values, because its callers may lack the permission to read messages. */
  async function request() {
    const answer = await hub.call("GET", `hub/trouble?limit=${ROWS_MAX}`);
    const ids = answer.alarms.map((/** @type {any} */ alarm) => alarm.id);
    if (may.telemetry && ids.some((/** @type {string} */ id) => !details.has(id))) {
      const { alarms } = await hub.call("GET", `hub/alarms?state=active&limit=${DETAILS_MAX}`);
      details = new Map(ids.map((/** @type {string} */ id) => [id, alarms.find((/** @type {any} */ alarm) => alarm.id === id) ?? details.get(id)]));
    }
    const alarms = answer.alarms.map((/** @type {any} */ alarm) => ({ ...details.get(alarm.id), ...alarm }));
    store.forgetNotices((notice) => alarms.some((/** @type {any} */ alarm) => alarm.deviceId === notice.device && alarm.description === notice.text));
    return { ...answer, alarms };
  }

  /** @type {(title: string, troubles: any[], describe: (reason: string) => string) => import("../widgets.js").Content} */
  const troubles = (title, found, describe) => section(`${title}, last 24 hours${found.length === ROWS_MAX ? ` (newest ${ROWS_MAX} devices)` : ""}`,
    found.map((one) => row(one.deviceId, "info", Date.parse(one.lastAt), [describe(one.reason), plural(one.count, "time"), one.address].filter(Boolean).join(" · "))));

  /** @param {{alarms: import("./alarms.js").Alarm[], activeAlarms: number, refusals: any[], disconnects: any[], missingNodes: number[]}} answer */
  function render(answer) {
    const { alarms, activeAlarms, refusals, disconnects } = answer;
    if (alarms.length + refusals.length + disconnects.length === 0) {
      const explanation = "Alarms, refused logins and abnormal disconnects appear here. Rules raise an alarm when a value crosses a threshold or a device falls silent.";
      return missingNotice(answer) || empty("check", "No device is in trouble", explanation, rulesLink());
    }
    const textOf = (/** @type {import("./alarms.js").Alarm} */ alarm) =>
      [alarm.rule, alarm.series, alarm.severity, alarmText(alarm), alarm.acknowledgedAt && "acknowledged", alarm.isMuted && "muted"].filter(Boolean).join(" · ");
    return [
      missingNotice(answer),
      section(`${alarms.length < activeAlarms ? `${count(alarms.length)} of ` : ""}${plural(activeAlarms, "active alarm")}`,
        alarms.map((alarm) => row(alarm.deviceId, alarm.severity, Date.parse(alarm.raisedAt), textOf(alarm), alarm.topic))),
      troubles("Refused logins", refusals, String),
      troubles("Abnormal disconnects", disconnects, reasonText),
    ];
  }

  const loader = loadInto(list, request, render, REFRESH_MS);
  const off = store.on("notices", showNotices);
  showNotices();
  return { element, leave: () => { off(); loader.leave(); } };
}
