// The inputs of the editor's forms. Unlike the fields of a hub setting, any field can hold an expression instead of a value.

import { h, setText } from "../dom.js";
import { capitalized, labeled, select, textInput } from "../widgets.js";
import { completionList } from "./completion.js";
import { get, isSameName, parse, pretty, set } from "./json.js";

/**
 * @typedef {object} Field A row of the hub's catalog.
 * @property {string} name A dotted path.
 * @property {"string" | "integer" | "boolean" | "object" | "array" | "any"} type
 * @property {string} description
 * @property {string} [label] The default is derived from the name.
 * @property {boolean} [required]
 * @property {boolean} [secret]
 * @property {string[]} [choices]
 */

/** Parts of paths that would only make labels longer. */
const WRAPPERS = /^(inputs|parameters|runtimeConfiguration|body|Message|queries|serviceProviderConfiguration|host)$/;

/** @param {string} path */
export function labelOf(path) {
  const parts = path.split(".").filter((part, index, all) => index === all.length - 1 || !WRAPPERS.test(part));
  const words = parts.join(" ").replace(/([a-z])([A-Z])/g, "$1 $2").toLowerCase();
  return capitalized(words.replace(/\b(api|id|ur[il]|ttl|mqtt|json|http)\b/g, (word) => word.toUpperCase()));
}

/**
 * Throws if the text doesn't fit the type.
 * @param {Field["type"]} type
 * @param {string} text
 */
function valueOf(type, text) {
  if (text === "") return undefined;
  if (type === "string" || text.startsWith("@")) return text;
  try {
    return parse(text);
  } catch (error) {
    if (type === "any" && !/^\s*[[{]/.test(text)) return text;
    throw new Error(type === "integer" ? "Enter a number, or an expression that starts with @." : `Invalid JSON: ${error.message}`, { cause: error });
  }
}

/**
 * A string is shown in quotes if it would otherwise be read as another value.
 * @param {Field["type"]} type
 * @param {unknown} value
 */
function textOf(type, value) {
  try {
    if (typeof value === "string" && (type === "string" || valueOf(type, value) === value)) return value;
  } catch {
    // The string looks like invalid JSON.
  }
  return pretty(value) ?? "";
}

/**
 * Calls `apply` after each keystroke. If it throws, the input is invalid, and the returned element shows why.
 * @param {HTMLInputElement | HTMLTextAreaElement | HTMLSelectElement} input
 * @param {(text: string) => void} apply
 * @returns {HTMLElement}
 */
export function applyInput(input, apply) {
  const message = h("span", { class: "hint invalid", role: "status" });
  input.addEventListener("input", () => {
    try {
      apply(input.value);
      input.setCustomValidity("");
    } catch (error) {
      input.setCustomValidity(error.message);
    }
    setText(message, input.validationMessage);
  });
  return message;
}

/** @type {(text: string, rows?: number) => HTMLTextAreaElement} */
export const codeInput = (text, rows = 1) => h("textarea", { value: text, rows, spellcheck: "false", autocapitalize: "off" });

/**
 * An input that changes its field in `target`, and nothing else.
 * @param {object} target
 * @param {Field} field
 * @param {() => void} [onChange]
 * @param {() => string[]} [completions]
 */
export function fieldInput(target, field, onChange, completions) {
  const text = textOf(field.type, get(target, field.name));
  const choices = field.type === "boolean" ? ["true", "false"] : (field.choices ?? []);
  const chosen = ["", ...choices].find((choice) => isSameName(choice, text));
  let input;
  if (choices.length > 0 && chosen !== undefined) input = select(["", ...choices].map((choice) => [choice, choice || "Not set"]), chosen);
  else if (field.secret && field.type === "string") input = textInput({ type: "password", autocomplete: "new-password", value: text });
  else input = codeInput(text, Math.min(8, text.split("\n").length));
  input.setAttribute("aria-required", String(field.required ?? false));
  const message = applyInput(input, (entered) => {
    set(target, field.name, valueOf(field.type, entered));
    onChange?.();
  });
  const label = labeled(field.label ?? labelOf(field.name), input, field.description);
  if (completions && input instanceof HTMLTextAreaElement) input.after(h("div", { class: "completion-anchor" }, completionList(input, completions)));
  label.append(message);
  return label;
}

/**
 * Parses the JSON of an optional input. The error names the input.
 * @param {HTMLTextAreaElement} input
 */
export function jsonOf(input) {
  try {
    return input.value.trim() === "" ? undefined : parse(input.value);
  } catch (error) {
    throw new Error(`${input.getAttribute("aria-label")}: ${error.message}`, { cause: error });
  }
}
