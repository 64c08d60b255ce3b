// The charts of several devices, with a line for each device.

import * as api from "../api.js";
import { append, empty, fill, h, icon, panel, problem } from "../dom.js";
import { deviceSource } from "../history.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { link, textInput } from "../widgets.js";
import { historyPanel } from "./history.js";

const DEVICES_MAX = 10;
const SUGGESTIONS_MAX = 20;

const chosen = () => [...new Set(router.parameters("device"))].filter(Boolean).slice(0, DEVICES_MAX);

/**
 * The page `#/compare?device=A&device=B`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function compare(element) {
  const suggestions = h("datalist", { id: "device-choices" }), chips = h("ul", { class: "chips" }), outcome = h("div"), box = h("div");
  const input = textInput({ "aria-label": "Device ID", placeholder: "Device ID", list: "device-choices", required: true, oninput: suggest });
  /** @type {ReturnType<typeof historyPanel> | null} */
  let history = null;

  async function suggest() {
    if (!store.session.may.devices) return;
    const part = input.value.trim();
    // The ID can still be typed if this fails.
    const { devices } = await api.get(`devices?limit=${SUGGESTIONS_MAX}&q=${encodeURIComponent(part)}`).catch(() => ({ devices: [] }));
    if (part === input.value.trim()) fill(suggestions, devices.map((/** @type {{id: string}} */ { id }) => h("option", { value: id })));
  }

  /** @param {string[]} ids */
  function show(ids) {
    router.setParameters({ device: ids });
    const remove = (/** @type {string} */ id) => {
      show(ids.filter((other) => other !== id));
      input.focus();
    };
    fill(outcome);
    fill(chips, ids.map((id) => h("li", null, link("devices", id),
      h("button", { type: "button", class: "quiet square", "aria-label": `Remove ${id}`, onclick: () => remove(id) }, icon("close", "small")))));
    history?.leave();
    history = ids.length > 0 ? historyPanel(ids.map(deviceSource)) : null;
    fill(box, history?.element ?? empty("devices", "No devices to compare", `Add up to ${DEVICES_MAX} devices. Each field gets one chart, with a line for each device.`));
  }

  /** @param {Event} event */
  function onsubmit(event) {
    event.preventDefault();
    const ids = [...new Set([...chosen(), input.value.trim()])].filter(Boolean);
    if (ids.length > DEVICES_MAX) {
      fill(outcome, problem(`You can compare at most ${DEVICES_MAX} devices. Remove one first.`));
      return;
    }
    input.value = "";
    show(ids);
  }

  const form = h("form", { class: "list-search", onsubmit }, input, suggestions, h("button", { type: "submit" }, icon("plus", "small"), "Add device"));
  append(element, [h("div", { class: "page" }, panel("Devices", form, outcome, chips), box)]);
  show(chosen());
  return { leave: () => history?.leave() };
}
