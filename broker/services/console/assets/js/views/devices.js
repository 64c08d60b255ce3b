// The list of devices with their active alarms, and its search.

import * as api from "../api.js";
import { append, empty, fill, h, icon, panel, problem, setText } from "../dom.js";
import { ago, count, date } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { row, table } from "../table.js";
import { note } from "../widgets.js";
import { addDeviceButton } from "./act.js";
import { alarmsBadge, missingNotice } from "./alarms.js";
import { queryLine, queryResult } from "./query.js";

const PAGE = 50;
/** Pages without a hit that one search asks for by itself. */
const EMPTY_PAGES_MAX = 20;
/** The most that the hub lists. */
const ALARMS_MAX = 200;

/** A device's state as a badge. */
export function stateBadge(device) {
  const [kind, text] = !device.enabled ? ["bad", "disabled"] : device.connected ? ["good", "connected"] : ["", "offline"];
  return h("span", { class: `badge ${kind}` }, h("span", { class: "dot" }), text);
}

/** The hub stores the activity of a connected device only once a minute, so the stored time is an upper limit of the age. */
function lastActivity(device) {
  const now = Date.now() + store.skew;
  const minutes = Math.ceil(Math.max(1, now - device.lastActivity) / 60_000);
  return device.connected && minutes <= 2 ? `< ${minutes} min ago` : ago(device.lastActivity, now);
}

/** The active alarms, the most severe first, and what to say if some are missing. The devices are listed without them, too. */
async function activeAlarms() {
  try {
    const { alarms, activeAlarms: total, missingPartitions } = await hub.call("GET", `hub/trouble?limit=${ALARMS_MAX}`);
    const cut = alarms.length < total && note(`Only the ${count(alarms.length)} most severe of ${count(total)} active alarms are shown.`);
    return { alarms, remark: [missingNotice({ missingPartitions }), cut] };
  } catch (error) {
    return { alarms: [], remark: problem(`Alarms are missing: ${error.message}`) };
  }
}

function deviceRow(device, alarms) {
  const state = h("div", { class: "badges" }, stateBadge(device));
  alarms.then((answer) => append(state, [alarmsBadge(answer.alarms.filter((alarm) => alarm.deviceId === device.id))]));
  const href = `#/devices/${encodeURIComponent(device.id)}`;
  return row(() => router.go(href),
    h("td", null, h("a", { class: "device-id", href, tabindex: "-1" }, device.id, device.edge && h("span", { class: "badge" }, "edge"))),
    h("td", null, state),
    h("td", { class: "num", title: date(device.lastActivity) }, lastActivity(device)),
    h("td", { class: "only-wide note" }, device.auth),
    h("td", { class: "only-wide note" }, device.model ? h("code", null, device.model) : "–"));
}

/** The view. */
export function devices(element) {
  if (router.parameter("query")) return queryResult(element, router.parameter("query"));
  const query = router.parameter("q");
  const input = h("input", { type: "search", value: query, placeholder: "Part of a device ID", "aria-label": "Part of a device ID", spellcheck: "false", autocomplete: "off" });
  const form = h("form", { class: "list-search", role: "search", "aria-label": "Device list", onsubmit: (event) => {
    event.preventDefault();
    router.go(input.value.trim() ? `#/devices?q=${encodeURIComponent(input.value.trim())}` : "#/devices");
  } }, input, h("button", { type: "submit" }, icon("search", "small"), "Search"));
  const { element: wrap, body } = table("Devices", [["Device"], ["State"], ["Last activity", "num"], ["Authentication", "only-wide"], ["Model", "only-wide"]]);
  const said = h("span"), more = h("button", { type: "button", hidden: true, onclick: () => load() }, "Load more");
  const foot = h("div", { class: "list-foot" }, said, h("span", { class: "spring" }), more);
  const remarks = h("div"), content = h("div", null, wrap, foot);
  const add = store.session?.may.manage && addDeviceButton(reload);
  append(element, [h("div", { class: "page" }, panel(query ? `Devices with “${query}”` : "Devices", [form, add], store.session?.may.twins && queryLine(""), remarks, content))]);
  let control = new AbortController();
  let next = "", shown = 0;

  function reload() {
    control.abort();
    control = new AbortController();
    next = "";
    shown = 0;
    fill(body);
    fill(content, wrap, foot);
    load();
  }

  async function load() {
    more.disabled = true;
    setText(said, "Searching…");
    const alarms = activeAlarms();
    alarms.then(({ remark }) => fill(remarks, remark));
    try {
      for (let round = 0; round < EMPTY_PAGES_MAX; round++) {
        const page = await api.get(`devices?limit=${PAGE}&q=${encodeURIComponent(query)}&from=${encodeURIComponent(next)}`, control.signal);
        body.append(...page.devices.map((device) => deviceRow(device, alarms)));
        shown += page.devices.length;
        next = page.next ?? "";
        if (!next || page.devices.length > 0) break;
      }
      if (shown === 0 && !next) {
        const none = query ? ["search", "No such device", `No device has “${query}” in its ID.`] : ["devices", "No devices yet", "Devices appear here when you register them."];
        fill(content, empty(...none));
        return;
      }
      setText(said, next ? `${shown} shown` : `${shown} ${shown === 1 ? "device" : "devices"}`);
      more.hidden = !next;
    } catch (error) {
      if (error.name !== "AbortError") fill(said, problem(error));
    } finally {
      more.disabled = false;
    }
  }
  load();
  if (query) input.value = query;
  return { leave: () => control.abort() };
}
