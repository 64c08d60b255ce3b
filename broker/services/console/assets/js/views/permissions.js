// Effective permissions: what each policy and role allows, as the hub itself evaluates it. They contain no key.

import { append, empty, h, panel } from "../dom.js";
import * as hub from "../hub.js";
import { capitalized, codeList, dataTable, detailHeading, facts, link, loadInto, note } from "../widgets.js";

/** @typedef {{source: string, devices: string[], streams: string[], actions: string[], operations: string[], claims?: string[]}} Effective */

/** @returns {Promise<Effective[]>} */
const everyone = async () => (await hub.call("GET", "hub/permissions/all")).permissions;

/**
 * The devices or streams to which a policy is limited.
 * @param {{devices?: string[], streams?: string[]}} policy
 * @returns {import("../widgets.js").Content}
 */
export function coverage({ devices = [], streams = [] }) {
  if (streams.length > 0) return ["only the streams ", codeList(streams, "")];
  return devices.length > 0 && !devices.includes("*") ? ["only the devices ", codeList(devices, "")] : h("span", { class: "nowrap" }, "the whole hub");
}

/**
 * All that one policy or role allows.
 * @param {string} title
 * @param {Effective} effective
 */
export function permissionsPanel(title, effective) {
  const { actions, operations, claims } = effective;
  return panel(title, null, h("div", { class: "pad permissions" }, facts([
    ["Covers", coverage(effective)],
    claims !== undefined && ["OIDC claims", codeList(claims, "none")],
    ["Actions", codeList(actions, "none")],
    ["Operations", h("ul", null, operations.map((text) => h("li", null, capitalized(text))))],
  ])));
}

/**
 * The page `#/permissions`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function permissions(element) {
  const list = h("div");
  const hint = note("A user or service with several claims has the permissions of each, and each keeps its own limits.");
  append(element, [h("div", { class: "page" }, panel("Effective permissions", null, list, hint))]);
  return loadInto(list, everyone, (all) => dataTable("Effective permissions", all, [
    ["Policy or role", ({ source }) => link("permissions", source)],
    ["Covers", (effective) => coverage(effective)],
    ["OIDC claims", ({ claims = [] }) => codeList(claims, "none")],
    // The permission `deviceConnect` has no action name.
    ["Actions", ({ actions, operations }) => codeList(actions, operations.join(", ") || "none"), "only-wide"],
  ]));
}

/**
 * The page `#/permissions/SOURCE`.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function permissionsOf(element, [source]) {
  const content = h("div");
  append(element, [h("div", { class: "page narrow" }, detailHeading("permissions", source), content)]);
  const loader = loadInto(content, everyone, (all) => {
    const found = all.find((effective) => effective.source === source);
    return found ? permissionsPanel("Effective permissions", found) : empty("key", "Policy or role not found");
  });
  return { title: source, leave: loader.leave };
}
