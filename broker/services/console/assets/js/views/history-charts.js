// A live chart for each chosen field, with a line for each series of each device or topic.

import { poll } from "../api.js";
import { multiple } from "../chart.js";
import { fill, h, problem, setText } from "../dom.js";
import { date, duration, value } from "../format.js";
import { readHistory } from "../history.js";
import { columnsOf, mergeOffers, readOffer, readValues } from "../readings.js";
import * as store from "../store.js";
import { note } from "../widgets.js";
import { fieldTitle } from "./field-chooser.js";

/** @typedef {import("../history.js").Range} Range */
/** @typedef {import("../history.js").Source} Source */
/** @typedef {{name: string, style: number, columns: import("../readings.js").Columns}} Line */

/** For each source. */
const REFRESH_MS = 4000;
/** Downsampling reads every message of the range, so it is repeated rarely. */
const DOWNSAMPLED_REFRESH_MS = 60_000;
const COLORS = 10;
/** Each color has a solid and a dashed line. */
const LINES_MAX = 2 * COLORS;
/** @type {Record<string, number>} */
const UNIT_MS = { m: 60_000, h: 3_600_000, d: 86_400_000 };

/**
 * The seconds at the ends of a time axis. An end that the range leaves open is null, and follows the data.
 * @param {Range} range
 * @returns {(number | null)[]}
 */
function axisOf({ since, until }) {
  if (since === undefined) return [null, null];
  const now = Date.now() + store.skew;
  const start = typeof since === "string" ? now - parseInt(since, 10) * UNIT_MS[since.at(-1)] : since;
  return [start / 1000 || null, (until ?? now) / 1000];
}

/**
 * @param {string} field
 * @param {Line[]} lines
 * @param {Range} range
 * @param {(range: Range) => void} onZoom
 */
function fieldChart(field, lines, range, onZoom) {
  const styles = lines.map(({ style }) => ({ color: `c${(style % COLORS) + 1}`, isDashed: style >= COLORS }));
  const figures = lines.map(() => h("b")), plot = h("div", { class: "plot" });
  const hasLegend = lines.some(({ name }) => name !== "");
  const legend = hasLegend && h("ul", { class: "line-legend" }, lines.map(({ name }, index) =>
    h("li", { class: `${styles[index].color} ${styles[index].isDashed ? "dashed" : ""}` }, h("span", null, name || "(no series)"), figures[index])));
  const title = h("span", { title: field }, fieldTitle(field));
  const element = h("div", { class: "multiple" }, h("header", null, title, !hasLegend && figures), lines.length > 0 ? plot : note("No numbers in this range."), legend);
  let shown = lines;
  /** Shows the value that each line has at a time, or else its last value. */
  const say = (/** @type {number | null} */ seconds) => shown.forEach(({ columns: [times, values] }, index) => {
    const number = values[times.findLastIndex((at) => at <= (seconds ?? Infinity))];
    setText(figures[index], typeof number === "number" ? value(number) : "–");
  });
  const chart = multiple(plot, { styles, group: "history", onHover: say, onZoom, axis: () => axisOf(range), data: () => shown.map(({ columns }) => columns) });
  const set = (/** @type {Line[]} */ changed) => {
    shown = changed;
    chart.update();
    say(null);
  };
  return { element, set, advance: chart.update, destroy: chart.destroy };
}

/**
 * @param {Source[]} sources
 * @param {Range} range
 * @param {ReturnType<typeof import("./field-chooser.js").fieldChooser>} chooser
 * @param {(range: Range) => void} onZoom Gets the range that the user has dragged over.
 */
export function historyCharts(sources, range, chooser, onZoom) {
  const grid = h("div", { class: sources.length > 1 ? "multiples compared" : "multiples" }), remarks = h("div");
  /** @type {Map<string, ReturnType<typeof fieldChart>>} By the field and its lines. */
  let charts = new Map();
  let shownOffsets = "", notBefore = 0, stop = () => {};

  /**
   * Runs a request for each source. In a comparison, a source that fails doesn't hide the others.
   * @template T
   * @param {Source[]} some
   * @param {(source: Source) => Promise<T>} request
   * @param {string[]} errors
   */
  async function ofEach(some, request, errors) {
    const results = await Promise.allSettled(some.map(request));
    return results.flatMap((result, index) => {
      if (result.status === "fulfilled") return [{ source: some[index], answer: result.value }];
      errors.push(sources.length > 1 ? `${some[index].name}: ${result.reason.message}` : result.reason.message);
      return [];
    });
  }

  /**
   * Finds the range to read, and its fields. The default range ends at the last message. It is longer with the device's own time,
   * because buffered readings are older than their message.
   * @param {string[]} errors
   * @param {string} [knownOffsets] Returns null if these are still the newest messages.
   */
  async function survey(errors, knownOffsets) {
    const mapping = chooser.mapping();
    const newest = await ofEach(sources, async (source) => (await readHistory(source, { ...(!mapping.time && range), order: "newest", limit: 1 })).rows[0], errors);
    const offsets = JSON.stringify(newest.map(({ answer }) => answer?.offset));
    if (offsets === knownOffsets) return null;
    const active = newest.filter(({ answer }) => answer);
    const last = Math.max(0, ...active.map(({ answer }) => Date.parse(answer.time)));
    const read = range.since === undefined ? { since: Math.max(0, last - (mapping.time ? UNIT_MS.d : UNIT_MS.h)) } : range;
    const offers = await ofEach(active.map(({ source }) => source), (source) => readOffer(source, read, mapping), errors);
    const offer = mergeOffers(offers.map(({ answer }) => answer));
    return { offsets, offer, offering: offers.map(({ source }) => source), query: { ...read, ...mapping, bySeries: true } };
  }

  /**
   * @param {string[]} fields
   * @param {{source: Source, answer: Awaited<ReturnType<typeof readValues>>}[]} results
   * @returns {number} The number of lines, including those that don't fit.
   */
  function draw(fields, results) {
    const all = results.flatMap(({ source, answer: { rows, step } }) =>
      [...new Set(rows.map((row) => row.series ?? ""))].filter(chooser.isShown).sort().map((series) =>
        ({ name: [sources.length > 1 && source.name, series].filter(Boolean).join(" · "), rows: rows.filter((row) => (row.series ?? "") === series), step })));
    const before = charts;
    charts = new Map(fields.map((field, position) => {
      const lines = all.slice(0, LINES_MAX)
        .map(({ name, rows, step }, index) => ({ name, style: all.length > 1 ? index : position % COLORS, columns: columnsOf(rows, field, step) }))
        .filter(({ columns }) => columns[0].length > 0);
      const key = JSON.stringify([field, lines.map(({ name, style }) => [name, style])]);
      const chart = before.get(key) ?? fieldChart(field, lines, range, onZoom);
      chart.set(lines);
      return [key, chart];
    }));
    for (const [key, chart] of before) if (!charts.has(key)) chart.destroy();
    if (String([...before.keys()]) !== String([...charts.keys()])) fill(grid, [...charts.values()].map((chart) => chart.element));
    return all.length;
  }

  /** @param {AbortSignal} signal */
  async function refresh(signal) {
    charts.forEach((chart) => chart.advance());
    if (Date.now() < notBefore) return;
    /** @type {string[]} */
    const errors = [];
    const found = await survey(errors, shownOffsets);
    if (!found || signal.aborted) return;
    const { offer, offering, query } = found;
    chooser.setOffer(offer);
    const field = offering.length > 0 ? chooser.fields().filter((name) => !chooser.isText(name)) : [];
    const results = await ofEach(field.length > 0 ? offering : [], (source) => readValues(source, { ...query, field }), errors);
    if (signal.aborted) return;
    const lines = draw(results.length > 0 ? field : [], results);
    const step = Math.max(0, ...results.map(({ answer }) => answer.step));
    const times = results.flatMap(({ answer }) => answer.rows.map((row) => Date.parse(row.time))).sort((one, other) => one - other);
    const texts = [
      times.length > 0 && `${date(times[0])} to ${date(times.at(-1))}.`,
      step > 0 && `Each point is the average of ${results.length > 1 ? "up to " : ""}${duration(step)}, between its minimum and maximum.`,
      lines > LINES_MAX && `Only ${LINES_MAX} of ${lines} series have a line. Choose them under Fields.`,
      sources.length > 1 && offering.length === 0 && errors.length === 0 && "No stored message lies in this range.",
    ].filter(Boolean);
    fill(remarks, errors.map(problem),
      results.some(({ answer }) => answer.isCut) && problem("The range has too many messages for one query, so the charts lack its start. Choose a shorter range."),
      texts.length > 0 && note(texts.join(" ")));
    shownOffsets = errors.length === 0 ? found.offsets : "";
    notBefore = step > 0 ? Date.now() + DOWNSAMPLED_REFRESH_MS : 0;
  }

  /** Reads everything again, because the choice has changed. */
  function restart() {
    stop();
    [shownOffsets, notBefore] = ["", 0];
    stop = poll(REFRESH_MS * Math.max(1, sources.length), refresh);
  }

  /** The parameters that select what the charts show, for a download. */
  async function query() {
    /** @type {string[]} */
    const errors = [];
    const found = await survey(errors);
    if (errors.length > 0) throw new Error(errors.join("\n"));
    chooser.setOffer(found.offer);
    return { ...found.query, field: chooser.fields() };
  }

  const leave = () => {
    stop();
    charts.forEach((chart) => chart.destroy());
  };
  restart();
  return { element: h("div", null, grid, remarks), restart, query, leave };
}
