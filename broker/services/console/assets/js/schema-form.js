// Generates form fields from a JSON Schema.
//
// A field that the user leaves alone returns exactly the value that it was given, and properties that the schema doesn't
// know are kept. The hub validates the result, and its errors name the field.

import { h, icon } from "./dom.js";
import { parseExactly } from "./exact-json.js";
import { count } from "./format.js";
import { button, capitalized, labeled, randomKey, select, textInput, withCode } from "./widgets.js";

/**
 * @typedef {object} Schema
 * @property {string | string[]} [type] A list for an integer that can also be a duration or a size, such as `7d`.
 * @property {string} [description]
 * @property {any} [default]
 * @property {string[]} [enum]
 * @property {number} [minimum]
 * @property {number} [maximum]
 * @property {boolean} [writeOnly] Marks a secret.
 * @property {boolean} [readOnly]
 * @property {Record<string, Schema>} [properties]
 * @property {string[]} [required]
 * @property {Schema | boolean} [additionalProperties] The schema of a map's values.
 * @property {Schema} [items]
 * @property {string} [contentMediaType] Marks a text with several lines, such as a certificate.
 */

/**
 * @typedef {object} Editor
 * @property {HTMLElement} element
 * @property {() => any} read Returns the value, or `undefined` for none. Throws if the input can't be parsed.
 */

/** @typedef {{schema: Schema, value: any, label: string, isRequired: boolean}} Field */

/**
 * @param {Schema} schema
 * @param {any} value
 * @param {string} [label] Empty for the outermost object.
 * @param {boolean} [isRequired]
 * @returns {Editor}
 */
export function editor(schema, value, label = "", isRequired = true) {
  const field = { schema, value, label, isRequired };
  switch ([schema.type].flat()[0]) {
    case "object":
      if (schema.properties) return objectEditor(field);
      return typeof schema.additionalProperties === "object" ? mapEditor(field) : jsonEditor(field);
    case "array":
      if (schema.items?.enum) return choicesEditor(field);
      return schema.items?.type === "string" ? linesEditor(field) : listEditor(field);
    case "string":
      if (schema.enum) return selectEditor(field, schema.enum);
      return schema.writeOnly ? secretEditor(field) : inputEditor(field, textControl(schema), value ?? "", (text) => text);
    case "boolean":
      return selectEditor(field, [true, false]);
    case "integer":
    case "number":
      return numberEditor(field);
    default:
      return jsonEditor(field);
  }
}

/**
 * The description of a field, with its range and its default.
 * @param {Schema} schema
 * @param {string} [more]
 */
function hint(schema, more = "") {
  const range = schema.maximum <= Number.MAX_SAFE_INTEGER && `From ${count(schema.minimum ?? 0)} to ${count(schema.maximum)}`;
  const sentences = [schema.description && capitalized(schema.description), range, more].filter(Boolean);
  return sentences.map((sentence) => (sentence.endsWith(".") ? sentence : `${sentence}.`)).join(" ");
}

/**
 * A labeled control whose text is parsed only if the user has changed it. An emptied control has no value.
 * @param {Field} field
 * @param {HTMLInputElement | HTMLTextAreaElement | HTMLSelectElement} control
 * @param {string} text
 * @param {(text: string) => any} parse
 * @param {string} [moreHint]
 * @returns {Editor}
 */
function inputEditor({ schema, value, label }, control, text, parse, moreHint) {
  control.value = text;
  control.disabled = schema.readOnly === true;
  // Controls normalize line ends.
  const initial = control.value;
  const read = () => {
    if (control.value === initial) return value;
    if (control.value.trim() !== "") return parse(control.value);
    // The hub keeps an omitted restriction.
    return "x-restriction" in schema ? schema.default : undefined;
  };
  return { element: labeled(label, control, hint(schema, moreHint)), read };
}

/** @returns {HTMLTextAreaElement} */
const textArea = () => h("textarea", { rows: 3, spellcheck: "false" });

/** @param {Schema} schema */
const defaultText = (schema) => ((schema.default ?? "") === "" ? null : `Default: ${schema.default}`);

/** @param {Schema} schema */
const textControl = (schema) => (schema.contentMediaType ? textArea() : textInput({ placeholder: defaultText(schema) }));

/** @param {Field} field */
function secretEditor(field) {
  const control = textControl(field.schema);
  const value = field.value ?? (field.isRequired ? randomKey() : undefined);
  const { element, read } = inputEditor({ ...field, value }, control, value ?? "", (text) => text);
  const show = (/** @type {boolean} */ isShown) => {
    if (control instanceof HTMLInputElement) control.type = isShown ? "text" : "password";
    else control.hidden = !isShown;
    toggle.textContent = isShown ? "Hide" : "Show";
  };
  const toggle = button("", () => show(toggle.textContent === "Show"), "quiet");
  // Keeps the browser from filling in a saved password.
  control.autocomplete = "new-password";
  show(false);
  return { element: h("div", { class: "secret-field" }, element, toggle), read };
}

/** @param {Field} field */
function numberEditor(field) {
  const { schema, value, label } = field;
  const takesText = Array.isArray(schema.type);
  const control = textInput({ inputmode: takesText ? "text" : "numeric", placeholder: defaultText(schema) });
  return inputEditor(field, control, String(value ?? ""), (text) => {
    const number = Number(text);
    if (schema.type === "integer" ? Number.isSafeInteger(number) : Number.isFinite(number)) return number;
    if (takesText) return text;
    throw new Error(`${label}: "${text}" is not a ${schema.type === "integer" ? "whole " : ""}number.`);
  });
}

/**
 * @param {Field} field
 * @param {(string | boolean)[]} choices
 */
function selectEditor(field, choices) {
  const { schema, value } = field;
  const all = value === undefined || value === null || value === "" || choices.includes(value) ? choices : [...choices, value];
  const unset = defaultText(schema) ?? "Not set";
  const control = select([["", unset], ...all.map((choice) => /** @type {[string, string]} */ ([String(choice), String(choice)]))]);
  return inputEditor(field, control, String(value ?? ""), (text) => all.find((choice) => String(choice) === text));
}

/** @param {Field} field */
function jsonEditor(field) {
  const text = field.value === undefined ? "" : JSON.stringify(field.value, null, 2);
  return inputEditor(field, textArea(), text, (json) => parseJson(json, field.label), "As JSON");
}

/**
 * @param {string} text
 * @param {string} label Names the field in the error.
 */
export function parseJson(text, label) {
  try {
    return parseExactly(text);
  } catch (error) {
    throw new Error(`${label} is not valid JSON: ${error.message}`, { cause: error });
  }
}

/**
 * An empty list or object is left out, unless it is required or was there before.
 * @template {object} T
 * @param {Field} field
 * @param {T} collection
 */
function orNothing({ value, isRequired }, collection) {
  if (Object.keys(collection).length > 0 || isRequired) return collection;
  return value === undefined || value === null ? value : collection;
}

/** @param {Field} field */
function linesEditor(field) {
  const lines = (/** @type {string} */ text) => text.split("\n").map((line) => line.trim()).filter(Boolean);
  const { element, read } = inputEditor(field, textArea(), (field.value ?? []).join("\n"), lines, "One per line");
  return { element, read: () => orNothing(field, read() ?? []) };
}

/**
 * @param {Field} field
 * @param {...import("./widgets.js").Content} content
 * @returns {HTMLElement}
 */
function group({ schema, label }, ...content) {
  if (!label) return h("div", { class: "fields" }, content);
  const description = schema.description && h("p", { class: "hint" }, withCode(hint(schema)));
  return h("fieldset", null, h("legend", null, label), description, h("div", { class: "fields" }, content));
}

/** @param {Field} field */
function choicesEditor(field) {
  const chosen = field.value ?? [];
  const choices = [...new Set([...field.schema.items.enum, ...chosen])];
  const boxes = choices.map((choice) => h("input", { type: "checkbox", checked: chosen.includes(choice) }));
  const isChecked = (/** @type {string} */ choice) => boxes[choices.indexOf(choice)].checked;
  const labels = choices.map((choice, index) => h("label", { class: "check" }, boxes[index], choice));
  // The stored order is kept, so that an untouched list is unchanged.
  const read = () => orNothing(field, [...new Set([...chosen, ...choices])].filter(isChecked));
  return { element: group(field, h("div", { class: "choices" }, labels)), read };
}

/**
 * The kinds of an object, such as an endpoint, that have a field. Its description names them, as in "`influxdb`, `kafka`: the
 * user name." A field without such names belongs to all kinds.
 * @param {Schema} property
 * @param {string[]} kinds
 */
function kindsOf({ description = "" }, kinds) {
  const labels = description.match(/(?:`\w+`, )*`\w+`:/g)?.join() ?? "";
  return kinds.filter((kind) => labels.includes(`\`${kind}\``));
}

/** @param {Field} field */
function objectEditor(field) {
  const { schema, value } = field;
  const properties = Object.entries(schema.properties).sort(([, one], [, other]) => (one["x-order"] ?? 0) - (other["x-order"] ?? 0));
  const editors = properties.map(([label, property]) => {
    // The hub also accepts some names with a small first letter.
    const name = Object.keys(value ?? {}).find((stored) => capitalized(stored) === label) ?? label;
    const kinds = kindsOf(property, schema.properties.kind?.enum ?? []);
    return { name, kinds, ...editor(property, value?.[name], label, (schema.required ?? []).includes(label)) };
  });
  const kind = editors.find((one) => one.name === "kind");
  const showKind = () => {
    for (const one of editors) one.element.hidden = one.kinds.length > 0 && !one.kinds.includes(kind.read());
  };
  kind?.element.addEventListener("change", showKind);
  showKind();
  const read = () => {
    // The hub refuses the fields of other kinds, so they are dropped when the kind changes.
    const hiddenValue = (/** @type {string} */ name) => (kind.read() === value?.kind ? value?.[name] : undefined);
    const values = editors.map((one) => [one.name, one.element.hidden ? hiddenValue(one.name) : one.read()]);
    const entries = Object.entries({ ...value, ...Object.fromEntries(values) });
    return orNothing(field, Object.fromEntries(entries.filter(([, item]) => item !== undefined)));
  };
  return { element: group(field, editors.map((one) => one.element)), read };
}

/**
 * A group of items that the user can add and remove.
 * @template T
 * @param {Field} field
 * @param {T[]} initial
 * @param {(item?: T) => Editor} create
 * @returns {{element: HTMLElement, readAll: () => any[]}}
 */
function repeated(field, initial, create) {
  /** @type {Set<Editor>} */
  const items = new Set();
  const list = h("div", { class: "items" });
  const add = (/** @type {Editor} */ item) => {
    const remove = () => {
      items.delete(item);
      row.remove();
    };
    const row = h("div", { class: "item" }, item.element, button("Remove", remove, "quiet"));
    items.add(item);
    list.append(row);
    return row;
  };
  for (const item of initial) add(create(item));
  const text = field.label ? `Add to ${field.label}` : "Add an entry";
  const addButton = button([icon("plus", "small"), text], () => add(create()).querySelector("input, textarea, select")?.focus());
  return { element: group(field, list, h("div", { class: "wide" }, addButton)), readAll: () => [...items].map((item) => item.read()) };
}

/**
 * An object has labels for its own fields. Any other item needs a label.
 * @param {Schema} schema
 * @param {any} value
 */
const itemEditor = (schema, value) => editor(schema, value, schema.properties ? "" : "Value");

/** @param {Field} field */
function listEditor(field) {
  const { element, readAll } = repeated(field, field.value ?? [], (item) => itemEditor(field.schema.items ?? {}, item));
  return { element, read: () => orNothing(field, readAll().filter((item) => item !== undefined)) };
}

/** @param {Field} field */
function mapEditor(field) {
  const schema = /** @type {Schema} */ (field.schema.additionalProperties);
  const { element, readAll } = repeated(field, Object.entries(field.value ?? {}), (entry) => {
    const [name, value] = entry ?? ["", undefined];
    const nameInput = textInput({ value: name, required: true });
    const item = itemEditor(schema, value);
    const read = () => [nameInput.value === name ? name : nameInput.value.trim(), item.read()];
    return { element: h("div", { class: "fields" }, labeled("Name", nameInput), item.element), read };
  });
  const read = () => {
    const entries = readAll();
    const names = new Set();
    for (const [name, value] of entries) {
      if (names.has(name)) throw new Error(`The name "${name}" is used twice.`);
      if (value === undefined) throw new Error(`The entry "${name}" has no value.`);
      names.add(name);
    }
    return orNothing(field, Object.fromEntries(entries));
  };
  return { element, read };
}
