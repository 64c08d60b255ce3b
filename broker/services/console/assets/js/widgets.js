// Small building blocks that the pages share.

import { poll } from "./api.js";
import { fill, h, icon, problem } from "./dom.js";
import { count } from "./format.js";
import { table } from "./table.js";

/** @typedef {Node | string | number | false | null | undefined | any[]} Content */
/** @typedef {{title?: string, leave?: () => void}} View What a page returns to the router. */

/**
 * A number with its noun: `1 node`, `3 nodes`.
 * @param {number} number
 * @param {string} noun
 */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/**
 * A sentence that begins with a capital letter.
 * @param {string} text
 */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * A text in which backquotes mark code.
 * @param {string} text
 * @returns {Content}
 */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 === 1 ? h("code", null, part) : part));

/**
 * A remark inside a panel.
 * @param {string} text
 */
export const note = (text) => h("p", { class: "pad note" }, withCode(text));

/**
 * @param {"good" | "warn" | "bad" | ""} kind
 * @param {string} text
 */
export const badge = (kind, text) => h("span", { class: `badge ${kind}` }, h("span", { class: "dot" }), text);

/**
 * @param {Content} text
 * @param {() => unknown} onclick
 * @param {string} [style]
 */
export const button = (text, onclick, style = "") => h("button", { type: "button", class: style, onclick }, text);

/**
 * A link to a page of the console.
 * @param {string} page
 * @param {string} name
 * @param {string} [text]
 */
export const link = (page, name, text = name) => h("a", { class: "name-link", href: `#/${page}/${encodeURIComponent(name)}` }, text);

/**
 * A list of short values, such as topic filters.
 * @param {string[]} values
 * @param {string} ifEmpty
 */
export const codeList = (values, ifEmpty) =>
  values.length === 0 ? h("span", { class: "faint" }, ifEmpty) : h("span", { class: "code-list" }, values.map((value) => h("code", null, value)));

/**
 * Names with their values. An entry that is false is left out.
 * @param {([string, Content] | false)[]} entries
 */
export const facts = (entries) =>
  h("dl", { class: "facts" }, entries.map((entry) => entry && h("div", null, h("dt", null, entry[0]), h("dd", null, entry[1]))));

/**
 * An input with a visible label.
 * @param {string} label
 * @param {HTMLElement} input
 * @param {string} [hint]
 */
export function labeled(label, input, hint = "") {
  input.setAttribute("aria-label", label);
  return h("label", { class: "field" }, h("span", null, label), input, hint && h("span", { class: "hint" }, withCode(hint)));
}

/**
 * @param {Record<string, unknown>} [attributes]
 * @returns {HTMLInputElement}
 */
export const textInput = (attributes = {}) => h("input", { type: "text", spellcheck: "false", autocomplete: "off", ...attributes });

/**
 * @param {[string, string][]} options The value and the text of each option.
 * @param {string} [selected]
 * @returns {HTMLSelectElement}
 */
export const select = (options, selected) =>
  h("select", null, options.map(([value, text]) => h("option", { value, selected: value === selected }, text)));

/**
 * A secret that one click selects, to be copied.
 * @param {string} label
 * @param {string} value
 */
export const secret = (label, value) => h("div", { class: "field" }, h("span", null, label), h("code", { class: "secret" }, value));

/** A new 256-bit key in Base64. */
export const randomKey = () => btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(32))));

/**
 * The heading of a page about one item.
 * @param {string} list The page that lists such items.
 * @param {string} name
 * @param {...Content} more
 */
export const detailHeading = (list, name, ...more) =>
  h("div", { class: "device-head" },
    h("a", { class: "button square quiet", href: `#/${list}`, "aria-label": "Back to the list" }, icon("back")), h("h1", null, name), more);

/**
 * A table with one row per item.
 * @template T
 * @param {string} label
 * @param {T[]} items
 * @param {([string, (item: T) => Content, string?] | false)[]} columns Heading, cell and CSS class. False is left out.
 * @returns {HTMLElement}
 */
export function dataTable(label, items, columns) {
  const shown = columns.filter((column) => column !== false);
  const rows = items.map((item) => h("tr", null, shown.map(([, cell, style]) => h("td", { class: style }, cell(item)))));
  return table(label, shown.map(([heading, , style]) => [heading, style]), rows).element;
}

/**
 * Replaces the content of an element. The focus moves to the new control with the same `data-key` or `href`.
 * @param {HTMLElement} element
 * @param {...Content} content
 */
export function redraw(element, ...content) {
  /** @param {Element} control */
  const keyOf = (control) => control.getAttribute("data-key") ?? control.getAttribute("href");
  const key = element.contains(document.activeElement) && keyOf(document.activeElement);
  fill(element, content);
  if (!key) return;
  const successor = [...element.querySelectorAll("[data-key], a")].find((control) => keyOf(control) === key);
  /** @type {HTMLElement} */ (successor)?.focus({ preventScroll: true });
}

/**
 * Fills an element with the answer to a request, or with its error. An unchanged answer leaves the element alone, so that
 * the focus and a selection stay.
 * @template T
 * @param {HTMLElement} element
 * @param {() => Promise<T>} request
 * @param {(answer: T) => Content} render
 * @param {number} [intervalMs] Repeats the request at this interval.
 * @returns {{refresh: () => Promise<void>, leave: () => void}}
 */
export function loadInto(element, request, render, intervalMs) {
  let newestRequest = 0;
  let shown = "";
  async function refresh() {
    const thisRequest = ++newestRequest;
    try {
      const answer = await request();
      const text = JSON.stringify(answer);
      if (thisRequest !== newestRequest || text === shown) return;
      redraw(element, render(answer));
      shown = text;
    } catch (error) {
      if (thisRequest !== newestRequest) return;
      fill(element, h("div", { class: "pad" }, problem(error)));
      shown = "";
    }
  }
  fill(element, note("Loading…"));
  const stop = intervalMs ? poll(intervalMs, refresh) : null;
  if (!stop) refresh();
  const leave = () => {
    newestRequest += 1;
    stop?.();
  };
  return { refresh, leave };
}
