// Charts over time, by uPlot.

import uPlot from "../vendor/uplot/uPlot.esm.js";
import { short } from "./format.js";
import * as theme from "./theme.js";

/** Seconds that a chart shows at the least. */
const SPAN_MIN = 20;
const FONT = "11px ui-sans-serif, system-ui, sans-serif";

function sized(element, make) {
  let plot = null;
  const build = () => {
    plot?.destroy();
    plot = element.clientWidth > 0 && element.clientHeight > 0 ? make(element.clientWidth, element.clientHeight) : null;
  };
  const observer = new ResizeObserver(() => {
    if (plot && element.clientWidth > 0) plot.setSize({ width: element.clientWidth, height: element.clientHeight });
    else build();
  });
  observer.observe(element);
  const offTheme = theme.onChange(build);
  return {
    get plot() { return plot; },
    destroy() {
      observer.disconnect();
      offTheme();
      plot?.destroy();
      plot = null;
    },
  };
}

/** An area that fades towards the bottom. */
const area = (name, alpha) => (plot) => {
  const { top, height } = plot.bbox;
  if (!Number.isFinite(top) || height <= 0) return theme.faded(name, alpha / 2);
  const fill = plot.ctx.createLinearGradient(0, top, 0, top + height);
  fill.addColorStop(0, theme.faded(name, alpha));
  fill.addColorStop(1, theme.faded(name, 0));
  return fill;
};

const bottom = (plot) => plot.scales.y.min;

/** A line without axes. `data()` gives `[times, values]`. */
export function spark(element, data, colorName = "accent") {
  const range = (_, low, high) => {
    if (low === null || high === null) return [0, 1];
    const pad = (high - low) * 0.15 || Math.abs(high) * 0.1 || 1;
    return [low - pad, high + pad];
  };
  const handle = sized(element, (width, height) => new uPlot({
    width, height,
    legend: { show: false }, cursor: { show: false }, padding: [2, 0, 0, 0],
    axes: [{ show: false }, { show: false }],
    scales: { x: { time: false }, y: { range } },
    series: [{}, { stroke: theme.color(colorName), width: 1.5, fillTo: bottom, fill: area(colorName, 0.22), points: { show: false }, spanGaps: true }],
  }, data(), element));
  return { update: () => handle.plot?.setData(data()), destroy: handle.destroy };
}

function axes(leftUnit, right) {
  const common = {
    stroke: theme.color("faint"), font: FONT,
    grid: { stroke: theme.color("line"), width: 1 }, ticks: { show: false },
  };
  const list = [
    { ...common, grid: { show: false }, size: 26, gap: 4, space: 70, values: (_, splits) => splits.map((s) => new Date(s * 1000).toLocaleTimeString(undefined, { hour: "2-digit", minute: "2-digit", second: "2-digit", hour12: false })) },
    { ...common, scale: "left", size: 48, gap: 6, space: 36, values: (_, splits) => splits.map((v) => leftUnit(v)) },
  ];
  if (right) list.push({ ...common, scale: "right", side: 1, size: 58, gap: 6, grid: { show: false }, space: 36, values: (_, splits) => splits.map((v) => right(v)) });
  return list;
}

/** From zero, with room above: more on the right, so that two lines of one shape don't lie on each other. */
const fromZero = (room) => (_, low, high) => [0, Math.max(high ?? 0, 1) * room];

/**
 * Lines over time with axes. `lines`: `[{color, scale: "left"|"right"}]`; `data()` gives `[times, ...values]`;
 * `span()` gives the seconds to show. `onHover(index or null)` tells where the pointer is.
 */
export function lines(element, { lines: described, data, span, left = short, right = null, onHover = () => {} }) {
  const handle = sized(element, (width, height) => new uPlot({
    width, height,
    legend: { show: false },
    padding: [6, right ? 0 : 12, 0, 0],
    cursor: { y: false, drag: { x: false, y: false }, points: { size: 7 } },
    scales: {
      // The whole span once there is as much; at the beginning what there is.
      x: { range: (plot, low, high) => [Math.max(high - span(), Math.min(plot.data[0][0] ?? high, high - SPAN_MIN)), high] },
      left: { range: fromZero(1.15) },
      ...(right ? { right: { range: fromZero(1.5) } } : {}),
    },
    axes: axes(left, right),
    series: [{}, ...described.map((line, i) => ({
      scale: line.scale, stroke: theme.color(line.color), width: i === 0 ? 1.8 : 1.4,
      fill: i === 0 ? area(line.color, 0.2) : undefined, points: { show: false }, spanGaps: true,
    }))],
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
  }, data(), element));
  return { update: () => handle.plot?.setData(data()), destroy: handle.destroy };
}

/** The labels of a time axis whose ticks are `step` seconds apart. */
function timeLabels(plot, splits, _axis, _space, step) {
  const hasDays = plot.scales.x.max - plot.scales.x.min > 86_400;
  const day = hasDays && { month: "short", day: "numeric" };
  const clock = step < 86_400 && { hour: "2-digit", minute: "2-digit", second: step < 60 ? "2-digit" : undefined, hourCycle: "h23" };
  return splits.map((seconds) => new Date(seconds * 1000).toLocaleString(undefined, { ...day, ...clock }));
}

/** The points that have no neighbour, and therefore no line. An undefined value is at the time of another line's point. */
function isolated(plot, series) {
  const values = plot.data[series];
  const own = values.flatMap((item, i) => (item === undefined ? [] : [i]));
  return own.filter((i, at) => values[i] !== null && (values[own[at - 1]] ?? values[own[at + 1]] ?? null) === null);
}

/**
 * A chart of one field, whose pointer moves with those of the same group. `styles` has `{color, isDashed}` for each line, and `data()` gives
 * `[times, values, minima, maxima]` for each line. `axis()` gives the seconds at both ends, or null for an end that follows the data.
 * `onHover(seconds or null)` tells where the pointer is. `onZoom({since, until})` gets the milliseconds that the user has dragged over.
 */
export function multiple(element, { styles, data: tables, axis, group, onHover, onZoom }) {
  const data = () => uPlot.join(tables());
  const timeRange = ({ data: [times] }) => {
    const [start, end] = axis();
    const last = end ?? times.at(-1) ?? 1;
    return [start ?? Math.min(times[0] ?? last, last - SPAN_MIN), last];
  };
  const zoom = (plot) => {
    const { left, width } = plot.select;
    if (width > 0) onZoom({ since: plot.posToVal(left, "x") * 1000, until: plot.posToVal(left + width, "x") * 1000 });
  };
  const handle = sized(element, (width, height) => {
    const [time, values] = axes(short);
    const seriesOf = ({ color, isDashed }) => {
      const bound = { stroke: theme.faded(color, 0), points: { show: false } };
      const points = { show: false, filter: isolated, size: 5, fill: theme.color(color) };
      return [{ stroke: theme.color(color), width: 1.6, dash: isDashed ? [6, 4] : undefined, points }, bound, { ...bound }];
    };
    return new uPlot({
      width, height,
      legend: { show: false }, padding: [8, 24, 0, 0],
      cursor: {
        y: false, drag: { x: true, y: false, setScale: false, dist: 8 }, points: { size: 6 },
        sync: { key: group, filters: { pub: (type) => type !== "mousedown" && type !== "mouseup" } },
      },
      axes: [{ ...time, space: (_plot, _axis, low, high) => (high - low > 86_400 ? 90 : 56), values: timeLabels }, { ...values, scale: "y", size: 58, space: 26, values: (_, splits) => splits.map((split) => split.toLocaleString(undefined, { maximumSignificantDigits: 6 })) }],
      scales: {
        x: { range: timeRange },
        y: { range: (_, low, high) => {
          const pad = (high - low) * 0.12 || Math.abs(high) * 0.05 || 1;
          return [low - pad, high + pad];
        } },
      },
      series: [{}, ...styles.flatMap(seriesOf)],
      bands: styles.map(({ color }, line) => ({ series: [3 * line + 3, 3 * line + 2], fill: theme.faded(color, styles.length > 1 ? 0.1 : 0.2) })),
      hooks: { setCursor: [(plot) => onHover(plot.data[0][plot.cursor.idx] ?? null)], setSelect: [zoom] },
    }, data(), element);
  });
  return { update: () => handle.plot?.setData(data()), destroy: handle.destroy };
}
