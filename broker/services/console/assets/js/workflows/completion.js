// Completes expressions in the editor's fields.

import { fill, h } from "../dom.js";
import { earlierSteps, hasType, quoted } from "./definition.js";
import { elements, entries, get } from "./json.js";

const SHOWN_MAX = 8;
const SAMPLE_DEPTH = 3;
let listCount = 0;

/** @type {(expression: string, sample: unknown, depth?: number) => string[]} */
const withMembers = (expression, sample, depth = SAMPLE_DEPTH) =>
  [expression, ...(depth > 0 ? entries(sample) : []).flatMap(([key, value]) => withMembers(`${expression}?[${quoted(key)}]`, value, depth - 1))];

/**
 * The expressions for the data that a step can read.
 * @param {any} definition
 * @param {import("./definition.js").Step} step
 * @param {unknown} triggerBody An example.
 * @param {import("./runs.js").Result[]} results The results of the last try, which show the members of outputs.
 */
export function dataExpressions(definition, step, triggerBody, results) {
  const found = [];
  for (let loop = step.parent; loop; loop = loop.parent) {
    if (hasType(loop, "Foreach")) found.push(`items(${quoted(loop.name)})`);
    if (hasType(loop, "Until")) found.push(`iterationIndexes(${quoted(loop.name)})`);
  }
  const outputs = earlierSteps(step).flatMap((earlier) => {
    const name = quoted(earlier.name), sample = results.find((result) => result.name === earlier.name)?.outputs;
    if (hasType(earlier, "InitializeVariable")) {
      const names = elements(get(earlier.json, "inputs.variables")).map((variable) => get(variable, "name"));
      return names.filter((variable) => typeof variable === "string").map((variable) => `variables(${quoted(variable)})`);
    }
    if (hasType(earlier, "Scope", "Foreach", "Until")) return [`result(${name})`];
    if (hasType(earlier, "If", "Switch", "Wait")) return [];
    if (hasType(earlier, "Compose")) return withMembers(`outputs(${name})`, sample ?? get(earlier.json, "inputs"));
    return [...withMembers(`body(${name})`, sample?.body ?? get(earlier.json, "inputs.schema.properties"), sample ? SAMPLE_DEPTH : 1), `outputs(${name})`];
  });
  const parameters = entries(get(definition, "parameters")).map(([name]) => `parameters(${quoted(name)})`);
  return [...found, ...withMembers("triggerBody()", triggerBody), ...outputs, ...parameters];
}

/**
 * The word at the end of a text, if the text ends inside an expression and outside a string literal.
 * @param {string} text
 */
function openWord(text) {
  const expression = (/@\{([^}]*)$/.exec(text) ?? /(?:^|")@(?![@{])([^"]*)$/.exec(text))?.[1];
  if (expression === undefined || expression.split("'").length % 2 === 0) return undefined;
  return /(?:^|[(,\s])([A-Za-z_]\w*|)$/.exec(expression)?.[1];
}

/**
 * Offers completions while the user types an expression. Returns the list, which belongs below the input.
 * @param {HTMLTextAreaElement} input
 * @param {() => string[]} candidates
 * @returns {HTMLElement}
 */
export function completionList(input, candidates) {
  const list = h("ul", { class: "completions", id: `completions-${++listCount}`, role: "listbox", "aria-label": "Completions", hidden: true });
  input.setAttribute("aria-autocomplete", "list");
  input.setAttribute("aria-controls", list.id);
  const word = () => openWord(input.value.slice(0, input.selectionStart));
  /** @type {string[]} */
  let matches = [];
  let active = 0;

  /** @type {(texts: string[], index?: number) => void} */
  function show(texts, index = 0) {
    [matches, active] = [texts, index];
    list.hidden = matches.length === 0;
    input.setAttribute("aria-activedescendant", list.hidden ? "" : `${list.id}-${active}`);
    fill(list, matches.map((text, at) => h("li", { id: `${list.id}-${at}`, role: "option", "aria-selected": String(at === active), onclick: () => accept(text) }, text)));
  }
  /** @param {string} text */
  function accept(text) {
    input.setRangeText(text, input.selectionStart - (word() ?? "").length, input.selectionEnd, "end");
    input.dispatchEvent(new Event("input"));
  }
  // The input must keep the focus when an option is clicked.
  list.addEventListener("mousedown", (/** @type {Event} */ event) => event.preventDefault());
  input.addEventListener("blur", () => show([]));
  input.addEventListener("input", () => {
    const typed = word()?.toLowerCase();
    show(typed === undefined ? [] : candidates().filter((text) => text.toLowerCase().includes(typed)).slice(0, SHOWN_MAX));
  });
  input.addEventListener("keydown", (event) => {
    const action = {
      ArrowDown: () => show(matches, (active + 1) % matches.length),
      ArrowUp: () => show(matches, (active + matches.length - 1) % matches.length),
      Enter: () => accept(matches[active]),
      Escape: () => show([]),
    }[event.key];
    if (list.hidden || !action) return;
    event.preventDefault();
    event.stopPropagation();
    action();
  });
  return list;
}
