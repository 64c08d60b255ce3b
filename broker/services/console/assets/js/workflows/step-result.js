// The details of one executed step: times, error, attempts, inputs and outputs.

import { h } from "../dom.js";
import { date } from "../format.js";
import { facts } from "../widgets.js";
import { pretty } from "./json.js";
import { durationOf, isActive } from "./runs.js";

/** Longer JSON is shown without colors, which need an element per value. */
const COLORED_LENGTH_MAX = 20_000;
const TOKEN = /("(?:[^"\\]|\\.)*":?|-?\d[\d.eE+-]*|true|false|null)/;
/** How the hub reports the position of an error in an expression. */
const POSITION = /^(?<cause>.*?: column (?<column>\d+): .*?) \(in (?<expression>.*)\)$/s;

/** @param {string} token */
function tokenClass(token) {
  if (token.startsWith('"')) return token.endsWith(":") ? "key" : "string";
  return /\d/.test(token) ? "number" : "boolean";
}

/**
 * @param {string} title
 * @param {unknown} value
 * @param {boolean} [isHidden]
 */
export function dataSection(title, value, isHidden = false) {
  if (isHidden) return h("div", null, h("h3", null, title), h("p", { class: "note" }, "Hidden, because the data can contain secrets."));
  if (value === undefined) return null;
  const text = pretty(value);
  const parts = text.length > COLORED_LENGTH_MAX ? [text] : text.split(TOKEN);
  return h("div", null, h("h3", null, title), h("pre", { class: "tree flow-data", tabindex: "0", role: "group", "aria-label": title },
    parts.map((part, index) => (index % 2 === 1 ? h("span", { class: tokenClass(part) }, part) : part))));
}

/**
 * An error. If it is in an expression, its position is marked.
 * @param {import("./runs.js").Failure} failure
 */
export function failureView({ code, message = "" }) {
  const { cause = message, column, expression } = POSITION.exec(message)?.groups ?? {};
  const view = h("div", { class: "problem flow-failure" }, code && h("b", null, code), cause);
  if (expression) {
    const before = [...expression].slice(0, Number(column) - 1).join("");
    const [, marked, after] = /^(\w+|\[[^\]]*\]|.?)(.*)$/su.exec(expression.slice(before.length));
    view.append(h("code", null, before, h("mark", null, marked), after));
  }
  return view;
}

/**
 * @param {import("./runs.js").Result} result
 * @returns {import("../widgets.js").Content}
 */
export function stepResult(result) {
  const attempts = result.retryHistory ?? [];
  /** @type {(name: string, text: string | undefined) => [string, string] | false} */
  const fact = (name, text) => Boolean(text) && [name, text];
  /** @param {string} [time] */
  const dateOf = (time) => time && date(Date.parse(time));
  return [
    facts([
      fact("Type", result.type), fact("Started", dateOf(result.startTime)), fact("Duration", durationOf(result)),
      isActive(result) && fact("Waits until", dateOf(result.dueTime)), !result.error && fact("Code", result.code),
      fact("Iteration", result.repetitionIndexes?.map(({ scopeName, itemIndex }) => `${scopeName} ${itemIndex + 1}`).join(", ")),
    ]),
    result.error && (result.status === "Skipped" ? h("p", { class: "note" }, result.error.message) : failureView(result.error)),
    attempts.length > 0 && h("div", null, h("h3", null, "Failed attempts"), h("ol", { class: "changes note", "aria-label": "Failed attempts" },
      attempts.map((attempt) => h("li", null, dateOf(attempt.startTime), " ", h("b", null, attempt.code), " ", attempt.error?.message)))),
    dataSection("Inputs", result.inputs, result.inputsHidden),
    dataSection("Outputs", result.outputs, result.outputsHidden),
    dataSection("Tracked properties", result.trackedProperties),
  ];
}
