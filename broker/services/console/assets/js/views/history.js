// The history of a device or an MQTT topic: the choice of a time range and of fields, the charts, the messages and their download.

import { append, fill, h, icon, panel, problem } from "../dom.js";
import { date } from "../format.js";
import { downloadCsv, topicSource } from "../history.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { button, detailHeading, labeled, note, select } from "../widgets.js";
import { telemetryList } from "./device-telemetry.js";
import { fieldChooser } from "./field-chooser.js";
import { historyCharts } from "./history-charts.js";

/** @typedef {import("../history.js").Range} Range */

const HOUR_MS = 3_600_000;
/**
 * The default ends at the last message, however long ago that was.
 * @type {[string, string][]}
 */
const RANGES = [
  ["latest", "Latest messages"], ["15m", "Last 15 minutes"], ["1h", "Last hour"], ["6h", "Last 6 hours"], ["24h", "Last 24 hours"],
  ["7d", "Last 7 days"], ["30d", "Last 30 days"], ["custom", "From and to"],
];

/**
 * A time as the value of an input of the type `datetime-local`.
 * @param {number} ms
 */
const localTime = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);

/**
 * The page's address keeps the range.
 * @param {(range: Range) => void} onChange The range of `latest` is empty.
 */
function rangeForm(onChange) {
  const choice = select(RANGES, router.parameter("range"));
  const [from, to] = ["since", "until"].map((name) => {
    const ms = new Date(Number(router.parameter(name))).getTime();
    return h("input", { type: "datetime-local", step: "1", value: ms > 0 ? localTime(ms) : "" });
  });
  const custom = [labeled("From", from), labeled("To", to), h("button", { type: "submit" }, "Show")];
  const timeOf = (/** @type {HTMLInputElement} */ input) => (input.value ? new Date(input.value).getTime() : undefined);

  function apply() {
    const isCustom = choice.value === "custom";
    const [since, until] = isCustom ? [timeOf(from) ?? 0, timeOf(to)] : [];
    for (const control of custom) control.hidden = !isCustom;
    router.setParameters({ range: choice.value === "latest" ? undefined : choice.value, since, until });
    if (isCustom) onChange({ since, until });
    else onChange(choice.value === "latest" ? {} : { since: choice.value });
  }

  /** @param {Range} range */
  function set({ since, until }) {
    choice.value = "custom";
    from.value = localTime(Number(since));
    to.value = localTime(Math.ceil(until / 1000) * 1000);
    apply();
  }
  choice.addEventListener("change", () => {
    const now = Date.now() + store.skew;
    if (choice.value === "custom" && !from.value) set({ since: now - HOUR_MS, until: now });
    else apply();
  });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    apply();
  };
  return { element: h("form", { class: "filters history-range", onsubmit }, labeled("Time range", choice), custom), apply, set };
}

/**
 * The charts of some sources, with their choices and their download.
 * @param {import("../history.js").Source[]} sources
 * @param {object} [options]
 * @param {(range: Range) => void} [options.onRange]
 * @param {import("../widgets.js").Content} [options.tools]
 * @returns {{element: HTMLElement, leave: () => void}}
 */
export function historyPanel(sources, { onRange, tools } = {}) {
  const chartBox = h("div"), outcome = h("div", { role: "status" });
  const form = rangeForm(show);
  const chooser = fieldChooser(() => charts.restart());
  const download = button([icon("in", "small"), "Download CSV"], save, "quiet");
  /** @type {ReturnType<typeof historyCharts>} */
  let charts;

  /** @param {Range} range */
  function show(range) {
    charts?.leave();
    charts = historyCharts(sources, range, chooser, form.set);
    fill(chartBox, charts.element);
    fill(outcome);
    onRange?.(range);
  }

  async function save() {
    download.disabled = true;
    fill(outcome, note("Downloading…"));
    try {
      const { isPartlyExpired } = await downloadCsv(sources, await charts.query());
      fill(outcome, isPartlyExpired && note("The file lacks the messages of this range that have expired."));
    } catch (error) {
      fill(outcome, problem(error));
    }
    download.disabled = false;
  }

  form.apply();
  const element = panel("History", [tools, download], form.element, chooser.element, outcome, chartBox);
  element.classList.add("history");
  return { element, leave: () => charts.leave() };
}

/**
 * The charts and the messages of one source.
 * @param {import("../history.js").Source} source
 * @param {object} [options]
 * @param {(range: Range) => void} [options.onRange]
 * @param {(records: import("../record-details.js").StreamRecord[]) => void} [options.onRecords] Gets the messages, newest first.
 * @param {import("../widgets.js").Content} [options.tools]
 * @returns {{charts: HTMLElement, messages: HTMLElement, leave: () => void}}
 */
export function historyPanels(source, { onRange, onRecords, tools } = {}) {
  const retention = h("div"), messages = h("div");
  /** @type {ReturnType<typeof telemetryList>} */
  let list;

  /** @param {Range} range */
  function showMessages(range) {
    list?.leave();
    list = telemetryList(source, range, (records, page) => {
      const from = date(Date.parse(page.retainedFrom));
      const stored = page.partlyExpired ? `Messages before ${from} have expired.` : `Messages are stored from ${from}.`;
      fill(retention, note([stored, page.note].filter(Boolean).join(" ")));
      onRecords?.(records);
    });
    fill(messages, list.element);
    fill(retention);
    onRange?.(range);
  }

  const charts = historyPanel([source], { onRange: showMessages, tools });
  charts.element.append(retention);
  return { charts: charts.element, messages, leave: () => [charts, list].forEach((part) => part.leave()) };
}

/**
 * The page `#/topics/TOPIC`.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function topicHistory(element, parts) {
  const topic = parts.join("/");
  const { charts, messages, leave } = historyPanels(topicSource(topic));
  append(element, [h("div", { class: "page" }, detailHeading("topics", topic), charts, messages)]);
  return { title: topic, leave };
}
