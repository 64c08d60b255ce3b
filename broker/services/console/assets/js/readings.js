// The readings in a history: which fields they have, and their values as lines. The hub interprets the bodies.

import { readHistory } from "./history.js";

/** @typedef {import("./history.js").Range} Range */
/** @typedef {import("./history.js").Source} Source */
/** @typedef {{decode?: string, each?: string, series?: string, time?: string}} Mapping How messages become readings. */
/** @typedef {{name: string, type: string}} Field */
/** @typedef {{fields: Field[], series: string[], hasDeviceTime: boolean, arrays: string[]}} Offer What a range has. */
/** @typedef {(number | null)[][]} Columns Times in seconds, values, minima and maxima. */

const POINTS_MAX = 1000;
/** A downsampled line has at most about this many steps. */
const STEPS_MAX = 400;
const STEP_ROWS_MAX = 10_000;
const STEP_SECONDS = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 10_800, 21_600, 86_400];
/** A line is interrupted where two points are this many times as far apart as usual. */
const GAP_FACTOR = 10;
/** Separates readings that have the same time, because a chart has one point for each time. */
const TIE_SECONDS = 1e-6;

/**
 * The fields of the newest messages.
 * @param {Source} source
 * @param {Range} range
 * @param {Mapping} mapping
 * @returns {Promise<Offer>}
 */
export const readOffer = (source, range, mapping) => /** @type {any} */ (readHistory(source, { ...range, ...mapping, listFields: true }));

/**
 * What any of several sources offers.
 * @param {Offer[]} offers
 * @returns {Offer}
 */
export function mergeOffers(offers) {
  const fields = offers.flatMap((offer) => offer.fields);
  const typeOf = (/** @type {string} */ name) => fields.find((field) => field.name === name && field.type !== "text")?.type ?? "text";
  return {
    fields: [...new Set(fields.map(({ name }) => name))].map((name) => ({ name, type: typeOf(name) })),
    series: [...new Set(offers.flatMap((offer) => offer.series))],
    arrays: [...new Set(offers.flatMap((offer) => offer.arrays))],
    hasDeviceTime: offers.some((offer) => offer.hasDeviceTime),
  };
}

/**
 * The rows of some fields. The hub downsamples a range with many readings. `step` is 0 if each row is a reading.
 * @param {Source} source
 * @param {Record<string, any>} query The range, the mapping and the fields.
 * @returns {Promise<{rows: any[], step: number, isCut: boolean}>}
 */
export async function readValues(source, query) {
  const raw = await readHistory(source, { ...query, order: "newest", limit: POINTS_MAX });
  if (raw.continuation === null || raw.rows.length === 0) return { rows: raw.rows, step: 0, isCut: raw.continuation !== null };
  const oldest = await readHistory(source, { ...query, limit: 1 });
  const times = [...raw.rows, ...oldest.rows].map((row) => Date.parse(row.time));
  const seconds = (Math.max(...times) - Math.min(...times)) / 1000 / STEPS_MAX;
  const step = STEP_SECONDS.find((candidate) => candidate >= seconds) ?? Math.ceil(seconds);
  const { rows, continuation } = await readHistory(source, { ...query, order: "newest", limit: STEP_ROWS_MAX, step: `${step}s`, numbers: "all" });
  return { rows, step, isCut: continuation !== null };
}

/**
 * The height of a value in a chart, or NaN. As in the hub's steps, `true` is 1, and a string can contain a number.
 * @param {unknown} value
 */
const height = (value) => (value === null || Array.isArray(value) || (typeof value === "string" && !/^[\d.e+-]+$/i.test(value.trim())) ? NaN : Number(value));

/**
 * @param {any[]} rows The rows of one series, newest first.
 * @param {string} field
 * @param {number} step
 * @returns {Columns}
 */
export function columnsOf(rows, field, step) {
  /** @type {(number | null)[][]} Devices don't always send their readings in order. */
  const points = rows.toReversed()
    .map(({ time, values: { [field]: found } }) => [Date.parse(time) / 1000, ...(step > 0 ? [found?.avg, found?.min, found?.max].map(height) : [height(found), null, null])])
    .filter(([, number]) => Number.isFinite(number)).sort(([one], [other]) => one - other);
  const distances = points.slice(1).map(([at], index) => at - points[index][0]).filter((distance) => distance > 0).sort((one, other) => one - other);
  const gap = GAP_FACTOR * Math.max(1, distances[distances.length >> 1] ?? 0);
  for (let index = 1; index < points.length; index++) points[index][0] = Math.max(points[index][0], points[index - 1][0] + TIE_SECONDS);
  const interrupted = points.flatMap((point, index) => (index > 0 && point[0] - points[index - 1][0] > gap ? [[point[0] - 1, null, null, null], point] : [point]));
  return [0, 1, 2, 3].map((column) => interrupted.map((point) => point[column]));
}
