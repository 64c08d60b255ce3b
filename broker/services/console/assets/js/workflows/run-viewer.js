// Shows one run as a diagram or a timeline, beside the details of the selected step. The run page and Try both use it.

import { fill, h, icon, panel, segments } from "../dom.js";
import { button, redraw } from "../widgets.js";
import { childrenOf, isLoop, stepsOf, topLevel } from "./definition.js";
import { diagram } from "./diagram.js";
import { focusDetails, moveBetweenSteps, returnOnEscape } from "./focus.js";
import { durationOf, endOf, hasFailed, isActive, statusBadge, toneOf } from "./runs.js";
import { stepResult } from "./step-result.js";

/**
 * @typedef {import("./runs.js").Run} Run
 * @typedef {import("./runs.js").Result} Result
 * @typedef {import("./definition.js").Step} Step
 * @typedef {{index: number, results: Result[], isFailed: boolean}} Iteration
 * @typedef {{name: string, result?: Result, iterations?: Iteration[], current?: Iteration}} Item A step as it is shown.
 */

const TIMELINE_PAGE = 200;

/**
 * The iterations of a loop, failed iterations first.
 * @param {Step} loop
 * @param {Result[]} results
 */
function iterationsOf(loop, results) {
  /** @type {Map<number, Iteration>} */
  const found = new Map();
  for (const result of results) {
    const index = result.repetitionIndexes?.find(({ scopeName }) => scopeName === loop.name)?.itemIndex;
    if (index === undefined) continue;
    if (!found.has(index)) found.set(index, { index, results: [], isFailed: false });
    found.get(index).results.push(result);
    found.get(index).isFailed ||= hasFailed(result);
  }
  return [...found.values()].sort((left, right) => Number(right.isFailed) - Number(left.isFailed) || left.index - right.index);
}

/**
 * Each step of the definition with its result in the chosen iterations. A container comes after its steps.
 * @param {Run} run
 * @param {Map<string, number>} chosen The iteration of each loop.
 */
function diagramItems(run, chosen) {
  const { trigger } = run.properties;
  /** @type {Map<string, Item>} */
  const items = new Map();
  for (const { id, name } of stepsOf(topLevel(run.definition, "triggers"))) items.set(id, { name, result: name === trigger?.name ? trigger : undefined });
  /** @type {(step: Step, results: Result[]) => void} */
  function visit(step, results) {
    const iterations = isLoop(step) ? iterationsOf(step, results) : [];
    const current = iterations.find(({ index }) => index === chosen.get(step.name)) ?? iterations[0];
    for (const child of childrenOf(step)) visit(child, current?.results ?? results);
    items.set(step.id, { name: step.name, result: results.find(({ name }) => name === step.name), iterations, current });
  }
  for (const step of stepsOf(topLevel(run.definition))) visit(step, run.steps);
  return items;
}

/** @type {(run: Run) => Map<string, Item>} */
const timelineItems = (run) => new Map([run.properties.trigger, ...run.steps].flatMap((result, index) =>
  (result && result.status !== "Skipped" ? [[`result:${index}`, { name: result.name, result }]] : [])));

/** @type {(item: Item, choose: (index: number) => void) => HTMLElement} */
function iterationPager({ name, iterations, current }, choose) {
  /** @type {(text: string, offset: number, picture: Node) => HTMLElement} */
  const arrow = (text, offset, picture) => h("button", {
    type: "button", class: "quiet square", "aria-label": `${text} iteration of ${name}`, "data-key": `${text} ${name}`,
    onclick: () => choose(iterations.at((iterations.indexOf(current) + offset) % iterations.length).index),
  }, picture);
  const failures = iterations.filter(({ isFailed }) => isFailed).length;
  return h("div", { class: "flow-pager" }, arrow("Previous", -1, icon("back", "small")),
    h("span", null, `${current.index + 1} of ${iterations.length}`, failures > 0 && h("b", null, ` · ${failures} failed`)),
    arrow("Next", 1, icon("next", "small")));
}

/** @type {(run: Run, result: Result) => HTMLElement} */
function timelineBar({ properties }, result) {
  const start = Date.parse(properties.startTime);
  /** @param {number} ms */
  const percent = (ms) => Math.max(0, Math.min(100, (100 * (ms - start)) / Math.max(1, endOf(properties) - start)));
  const left = percent(Date.parse(result.startTime));
  const bar = h("i");
  Object.assign(bar.style, { left: `${left}%`, width: `${percent(endOf(result)) - left}%` });
  return h("span", { class: "track" }, bar);
}

/**
 * @param {(run: Run, result: Result) => import("../widgets.js").Content} [controlsOf] Buttons for the selected step.
 * @returns {{element: HTMLElement, show: (run: Run) => void}}
 */
export function runViewer(controlsOf) {
  /** @type {Run} */
  let run;
  /** @type {Map<string, number>} */
  const chosenIterations = new Map();
  let mode = "diagram", selected = "", shownDetails = "", rowsMax = TIMELINE_PAGE;
  const picture = diagram();
  const timeline = h("div", { class: "timeline", role: "group", "aria-label": "Timeline", onkeydown: moveBetweenSteps });
  const modes = segments("View", [["diagram", "Diagram"], ["timeline", "Timeline"]], mode, (/** @type {string} */ value) => { mode = value; draw(); });
  const body = h("div");
  const details = h("section", { class: "panel flow-side", "aria-label": "Step" });
  returnOnEscape(details, body);

  /** @param {string} id */
  function select(id) {
    selected = id;
    draw();
    focusDetails(details);
  }

  /** @type {(items: Map<string, Item>, current: string) => void} */
  function drawDiagram(items, current) {
    picture.draw(run.definition, {
      selected: current,
      onSelect: (step) => select(step.id),
      describe(step) {
        const item = items.get(step.id), { result } = item;
        if (!result) return { tone: "idle", text: "Not started" };
        const toolbar = item.current && iterationPager(item, (index) => {
          chosenIterations.set(step.name, index);
          selected = current;
          draw();
        });
        return { tone: toneOf(result.status) || "idle", text: result.status, time: durationOf(result), toolbar };
      },
    });
  }

  /** @type {(items: Map<string, Item>, current: string) => void} */
  function drawTimeline(items, current) {
    const rows = [...items].slice(0, rowsMax).map(([id, { name, result }]) => {
      const label = name + (result.repetitionIndexes ?? []).map(({ itemIndex }) => ` #${itemIndex + 1}`).join("");
      return h("button", {
        type: "button", class: toneOf(result.status), title: label, "data-key": id, "aria-label": `${label}: ${result.status}`,
        "aria-pressed": String(id === current), onclick: () => select(id),
      }, h("b", null, label), timelineBar(run, result), h("small", null, result.status === "Succeeded" ? durationOf(result) : result.status));
    });
    redraw(timeline, rows, items.size > rowsMax && button("Show more steps", () => { rowsMax += TIMELINE_PAGE; draw(); }, "quiet"));
  }

  /** @param {Item} item */
  function drawDetails({ name, result }) {
    // Unchanged details keep their scroll position and text selection.
    const text = JSON.stringify([name, result, run.properties.status]);
    if (text === shownDetails) return;
    shownDetails = text;
    fill(details, h("header", null, h("h2", null, name), result && statusBadge(result.status), h("span", { class: "spring" }), result && controlsOf?.(run, result)),
      h("div", { class: "pad stack" }, result ? stepResult(result) : h("p", { class: "note" }, "This step has not started."),
        run.hasContent === false && h("p", { class: "note" }, "You have no permission to read inputs, outputs and error messages.")));
  }

  function draw() {
    modes.hidden = !run.definition;
    const isDiagram = run.definition && mode === "diagram";
    const view = isDiagram ? picture.element : timeline;
    if (body.firstChild !== view) fill(body, view);
    const items = isDiagram ? diagramItems(run, chosenIterations) : timelineItems(run);
    /** @param {(result: Result) => boolean} test */
    const first = (test) => [...items].find(([, { result }]) => result && test(result))?.[0];
    const current = items.has(selected) ? selected : (first(hasFailed) ?? first(isActive) ?? first(Boolean));
    (isDiagram ? drawDiagram : drawTimeline)(items, current);
    drawDetails(items.get(current) ?? { name: "Step" });
  }

  return { element: h("div", { class: "flow-split" }, panel("Steps", modes, body), details), show(newest) { run = newest; draw(); } };
}
