// Modal dialogs: forms, confirmations and results.

import { withoutPolling } from "./api.js";
import { fill, h, icon, problem } from "./dom.js";

/** @typedef {import("./widgets.js").Content} Content */

/**
 * Opens a modal dialog. It is removed when it closes, and it closes when the user leaves the page.
 * @param {string} title
 * @param {HTMLElement} form
 * @returns {HTMLDialogElement}
 */
function open(title, form) {
  const close = () => dialog.close();
  const closeButton = h("button", { type: "button", class: "quiet square", "aria-label": "Close dialog", onclick: close }, icon("close"));
  const dialog = h("dialog", { class: "dialog", "aria-label": title }, h("header", null, h("h1", null, title), closeButton), form);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  /** @type {HTMLElement} */ (form.querySelector("input, select, textarea, footer button")).focus();
  return dialog;
}

/** Closes all dialogs, because they belong to the page that opened them. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/**
 * Shows a form. The dialog closes when `run` succeeds. If `run` fails, the dialog stays open and shows the error.
 * @param {object} options
 * @param {string} options.title
 * @param {Content} options.content
 * @param {string} options.action The text of the submit button.
 * @param {() => Promise<unknown>} options.run
 * @param {boolean} [options.isDestructive]
 * @returns {HTMLDialogElement}
 */
export function formDialog({ title, content, action, run, isDestructive = false }) {
  const error = h("div");
  const submit = h("button", { type: "submit", class: isDestructive ? "danger" : "main-action" }, action);
  // Cancel comes first, so that Enter in a confirmation destroys nothing.
  const footer = h("footer", null, h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"), submit);
  const dialog = open(title, h("form", { onsubmit }, h("div", { class: "dialog-body" }, content), error, footer));

  /** @param {Event} event */
  async function onsubmit(event) {
    event.preventDefault();
    submit.disabled = true;
    fill(error);
    try {
      await run();
      dialog.close();
    } catch (failure) {
      fill(error, problem(failure));
    } finally {
      submit.disabled = false;
    }
  }

  return dialog;
}

/**
 * Asks before a destructive action.
 * @param {string} title
 * @param {Content} consequence What the action destroys or interrupts.
 * @param {string} action
 * @param {() => Promise<unknown>} run
 */
export function confirmDialog(title, consequence, action, run) {
  formDialog({ title, content: h("p", null, consequence), action, run: () => withoutPolling(run), isDestructive: true });
}

/**
 * Shows the hub's refusal of a change that would discard data.
 * @param {string} refusal
 * @returns {Promise<boolean>} Whether the user wants the change anyway.
 */
export function discardDialog(refusal) {
  return new Promise((resolve) => {
    const content = h("p", null, `${refusal[0].toUpperCase()}${refusal.slice(1)}.`);
    const run = () => Promise.resolve(resolve(true));
    formDialog({ title: "Discard data?", content, action: "Discard", run, isDestructive: true }).addEventListener("close", () => resolve(false));
  });
}

/**
 * Shows a result, such as a new key.
 * @param {string} title
 * @param {...Content} content
 */
export function resultDialog(title, ...content) {
  const footer = h("footer", null, h("button", { type: "button", class: "main-action", onclick: () => dialog.close() }, "Done"));
  const dialog = open(title, h("div", { class: "dialog-result" }, h("div", { class: "dialog-body" }, content), footer));
}
