// The choice of fields and series for charts and downloads, and of how messages become readings. The page's address keeps it.

import { fill, h } from "../dom.js";
import * as router from "../router.js";
import { button, labeled, redraw, select, textInput } from "../widgets.js";

/** @typedef {import("../readings.js").Offer} Offer */

const DEFAULT_FIELDS = 8;
/** A query has at most 32 fields, and the download of a comparison needs one for the device. */
const FIELDS_MAX = 31;
/** Positions are on the map, and a chart of times or identifiers says nothing. */
const NOT_BY_DEFAULT = /(^|\.)(lat|lon|lng|latitude|longitude|at|ts|time|timestamp|epoch|id|iccid|imei|imsi)$/i;
/** @type {[string, string][]} */
export const DECODERS = [["", "JSON"], ["cbor", "CBOR"], ["gzip", "JSON with gzip"]];

/** @param {string} field */
export const fieldTitle = (field) => (field === "$body" ? "value" : field);

/**
 * The names that a parameter of the address lists, or null without it. One empty name stands for an empty list.
 * @param {string} name
 */
const listed = (name) => (router.parameters(name).length > 0 ? [...new Set(router.parameters(name))].filter(Boolean) : null);

/** @param {() => void} onChange */
export function fieldChooser(onChange) {
  /** @type {Offer} */
  let offer = { fields: [], series: [], hasDeviceTime: false, arrays: [] };
  /** @type {string[]} They only grow, so that a chart doesn't vanish when the newest messages lack its field. */
  let defaults = [];
  let drawn = "";
  const summary = h("summary"), boxes = h("div", { class: "stack" });
  const suggestions = { each: h("datalist", { id: "each-choices" }), series: h("datalist", { id: "series-choices" }), time: h("datalist", { id: "time-choices" }) };
  const suggesting = (/** @type {string} */ name, /** @type {string} */ placeholder) => textInput({ value: router.parameter(name), list: `${name}-choices`, placeholder });
  const inputs = {
    each: suggesting("each", "The whole message"),
    series: suggesting("series", "None"),
    time: suggesting("time", "Arrival at the hub"),
    decode: select(DECODERS, router.parameter("decode")),
  };

  const fields = () => (listed("field") ?? defaults).slice(0, FIELDS_MAX);
  /** @returns {import("../readings.js").Mapping} */
  const mapping = () => Object.fromEntries(Object.keys(inputs).map((name) => [name, router.parameter(name)]).filter(([, text]) => text !== ""));
  /** @param {string} series */
  const isShown = (series) => !router.parameters("hide").includes(series);

  /** @param {Record<string, string | string[] | undefined>} parameters */
  function change(parameters) {
    router.setParameters(parameters);
    draw();
    onChange();
  }

  /** @param {string[]} names */
  const choose = (names) => change({ field: names.length > 0 ? names.slice(0, FIELDS_MAX) : "" });

  /** @param {keyof typeof inputs} name */
  function changeMapping(name) {
    const text = inputs[name].value.trim();
    if (text === router.parameter(name)) return;
    // Other readings have other fields and series.
    const hasOtherFields = name === "each" || name === "decode";
    if (hasOtherFields) defaults = [];
    change({ [name]: text || undefined, ...(hasOtherFields && { field: undefined }), ...(name !== "time" && { hide: undefined }) });
  }

  /** @type {(key: string, text: import("../widgets.js").Content, checked: boolean, onchange: () => void, disabled?: boolean) => HTMLElement} */
  const checkbox = (key, text, checked, onchange, disabled) => h("label", { class: "check" }, h("input", { type: "checkbox", "data-key": key, checked, disabled, onchange }), h("span", null, text));
  /** @type {(names: string[], name: string) => string[]} */
  const toggled = (names, name) => (names.includes(name) ? names.filter((other) => other !== name) : [...names, name]);

  function draw() {
    const chosen = fields(), { each, time } = mapping();
    const state = JSON.stringify([offer, chosen, each, time, router.parameters("hide")]);
    if (state === drawn) return;
    drawn = state;
    const names = [...new Set([...offer.fields.map(({ name }) => name), ...chosen])];
    const remarks = [each && `each of ${each}`, time ? "device time" : offer.hasDeviceTime && "device time available"];
    fill(summary, h("b", null, "Fields"), h("span", { class: "note" }, [`${chosen.length} of ${names.length}`, ...remarks].filter(Boolean).join(" · ")));
    const fieldBox = (/** @type {string} */ name) => checkbox(`field ${name}`, [fieldTitle(name), isText(name) && h("span", { class: "faint" }, " (text)")],
      chosen.includes(name), () => choose(toggled(chosen, name)), chosen.length === FIELDS_MAX && !chosen.includes(name));
    const seriesBox = (/** @type {string} */ name) => checkbox(`series ${name}`, name || "(no series)", isShown(name), () => change({ hide: toggled(router.parameters("hide"), name) }));
    const toggleTime = () => {
      inputs.time.value = time ? "" : "device";
      changeMapping("time");
    };
    redraw(boxes,
      h("div", { class: "checks", role: "group", "aria-label": "Fields" }, names.map(fieldBox)),
      offer.series.length > 1 && h("fieldset", null, h("legend", null, "Series in the charts"), h("div", { class: "checks" }, offer.series.map(seriesBox))),
      (offer.hasDeviceTime || time === "device") && checkbox("time", "Use the device's own time", Boolean(time), toggleTime));
    const paths = offer.fields.map(({ name }) => `${each ? "$item" : "$body"}.${name}`.replaceAll(/\.(\d+)(?=\.|$)/g, "[$1]"));
    const options = (/** @type {string[]} */ values) => values.map((value) => h("option", { value }));
    fill(suggestions.each, options(offer.arrays));
    fill(suggestions.series, options(paths));
    fill(suggestions.time, options(["device", ...paths]));
  }

  /** @param {string} name */
  const isText = (name) => offer.fields.some((field) => field.name === name && field.type === "text");

  /** @param {Offer} found */
  function setOffer(found) {
    offer = found;
    const usual = offer.fields.filter(({ name, type }) => type !== "text" && !NOT_BY_DEFAULT.test(name)).map(({ name }) => name);
    defaults = [...new Set([...defaults, ...usual])].slice(0, DEFAULT_FIELDS);
    draw();
  }

  for (const [name, input] of Object.entries(inputs)) input.addEventListener("change", () => changeMapping(/** @type {keyof typeof inputs} */ (name)));
  const other = textInput({ "aria-label": "Another field", placeholder: "Another field", required: true });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    choose([...fields(), other.value.trim()]);
    other.value = "";
  };
  const element = h("details", { class: "field-chooser" }, summary, h("div", { class: "stack" }, boxes,
    h("form", { class: "buttons", onsubmit }, button("All", () => choose(offer.fields.map(({ name }) => name))), button("None", () => choose([])), other, h("button", { type: "submit" }, "Add field")),
    h("p", { class: "hint" }, `The download has up to ${FIELDS_MAX} chosen fields as columns, or whole messages if you choose none. Its times are local. Text gets no chart.`),
    h("div", { class: "fields" },
      labeled("Array of readings", inputs.each, "Such as `$body.readings`."),
      labeled("Series key", inputs.series, "Such as `$body.tag` or `$item.id`."),
      labeled("Time of a reading", inputs.time, "Such as `$item.ts`, or `device`."),
      labeled("Encoding", inputs.decode)),
    Object.values(suggestions)));
  draw();
  return { element, fields, mapping, isText, isShown, setOffer };
}
