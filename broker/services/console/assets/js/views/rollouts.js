// Firmware rollouts with their stages and results, and the uploaded updates. The CLI uploads updates and starts rollouts.

import { confirmDialog } from "../dialog.js";
import { append, h, panel } from "../dom.js";
import { bytes, count, date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, capitalized, dataTable, detailHeading, facts, link, loadInto, note } from "../widgets.js";

const REFRESH_MS = 2000;
/** The states of devices, with their meanings. */
const STATES = {
  waiting: "Has no offer yet",
  offered: "Has the offer, and has not started",
  started: "Is downloading or installing",
  done: "Has installed the update, and awaits the health check",
  succeeded: "Runs the update",
  skipped: "Had installed the update already",
  failed: "Has reported a failure",
  silent: "Has started, and has not finished in time",
  unhealthy: "Has failed the health check, or keeps falling back",
  refused: "Its twin is too large for the offer",
  cancelled: "Had started, and was told to cancel",
};

/**
 * @typedef {object} Rollout
 * @property {string} name
 * @property {"running" | "paused" | "stopped" | "removing"} status
 * @property {string} detail
 * @property {number} stage
 * @property {number} createdMs
 * @property {{update: string, target: string, within: string, healthy?: string, stages: {percent: number, wait?: string}[], stop: {failedPercent: number, minDevices: number}}} plan
 * @property {Record<string, number>} devices
 * @property {boolean} isCountComplete
 * @property {{deviceId: string, state: string, error: unknown}[]} failures
 */

/** @param {string} name */
const pathOf = (name) => `hub/rollouts/${encodeURIComponent(name)}`;

/** @param {Rollout} rollout */
const statusBadge = ({ status }) => badge(/** @type {const} */ ({ running: "good", paused: "warn", stopped: "bad", removing: "" })[status], status);

/** @param {Rollout} rollout */
const failureCount = ({ devices }) => devices.failed + devices.silent + devices.unhealthy;

/** @param {Rollout[]} all */
function rolloutPanel(all) {
  const list = all.length > 0 && dataTable("Rollouts", all, [
    ["Rollout", (rollout) => link("rollouts", rollout.name)],
    ["Update", (rollout) => rollout.plan.update, "only-wide"],
    ["Status", statusBadge],
    ["Stage", ({ stage, plan }) => `${stage} of ${plan.stages.length} (${plan.stages[stage - 1].percent}%)`],
    ["Succeeded", (rollout) => count(rollout.devices.succeeded), "num"],
    ["Failures", (rollout) => count(failureCount(rollout)), "num"],
  ]);
  return panel("Rollouts", null, list, note("Start a rollout with `fleetline rollout start`."));
}

/** @param {{name: string, version: string, size: number, manifest: string | null, createdMs: number}[]} all */
function updatePanel(all) {
  const list = all.length > 0 && dataTable("Updates", all, [
    ["Update", (update) => h("b", null, `${update.name} ${update.version}`)],
    ["Size", (update) => bytes(update.size), "num"],
    ["Signed", (update) => (update.manifest ? "yes" : "no")],
    ["Added", (update) => date(update.createdMs), "only-wide"],
  ]);
  return panel("Updates", null, list, note("Upload an update with `fleetline update add`."));
}

/**
 * The page `#/rollouts`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function rollouts(element) {
  const page = h("div", { class: "page" });
  append(element, [page]);
  const request = () => Promise.all([hub.call("GET", "hub/rollouts"), hub.call("GET", "hub/updates")]);
  return loadInto(page, request, ([all, updates]) => [rolloutPanel(all), updatePanel(updates)], REFRESH_MS);
}

/**
 * @param {Rollout} rollout
 * @param {() => Promise<void>} refresh
 */
function controls(rollout, refresh) {
  const { name, status, stage, plan, devices } = rollout;
  /** @type {(text: string, action: string, consequence: string) => HTMLElement} */
  const control = (text, action, consequence) => button(text, () => confirmDialog(`${text}: ${name}?`, consequence, text, async () => {
    await hub.call("POST", `${pathOf(name)}/${action}`);
    await refresh();
  }));
  const withdrawal = "The update is withdrawn from devices that haven't started.";
  return [
    status === "running" && stage < plan.stages.length &&
      control("Open next stage", "advance", `The update is offered to ${plan.stages[stage].percent}% of the target.`),
    status === "running" && control("Pause", "pause", `${withdrawal} You can resume the rollout later.`),
    status === "paused" && control("Resume", "resume", "The update is offered to the devices of the open stages again."),
    (status === "running" || status === "paused") && control("Stop", "stop", `${withdrawal} Only a retry starts a stopped rollout again.`),
    status !== "removing" && devices.started > 0 &&
      control("Stop and cancel", "cancel", "The rollout stops, and the devices that are installing the update are told to cancel."),
    status !== "removing" && (status === "stopped" || failureCount(rollout) + devices.cancelled > 0) &&
      control("Retry", "retry", "The rollout runs, and offers the update to its failed and cancelled devices again."),
  ];
}

/** @param {Rollout} rollout */
function details(rollout) {
  const { plan, devices, failures } = rollout;
  const summary = facts([
    ["Status", capitalized(rollout.detail)],
    ["Update", plan.update],
    ["Target", h("code", null, plan.target)],
    plan.healthy !== undefined && ["Health check", h("code", null, plan.healthy)],
    ["Time per device", plan.within],
    ["Stops at", `${plan.stop.failedPercent}% failures among at least ${count(plan.stop.minDevices)} finished devices`],
    ["Started", date(rollout.createdMs)],
  ]);
  const stages = dataTable("Stages", [...plan.stages.entries()], [
    ["Stage", ([index]) => String(index + 1)],
    ["Share of the target", ([, stage]) => `${stage.percent}%`],
    ["Wait afterwards", ([index, stage]) => (index + 1 < plan.stages.length ? (stage.wait ?? plan.within) : "–")],
    ["State", ([index]) => (index < rollout.stage ? badge("good", "open") : badge("", "not open"))],
  ]);
  const counts = dataTable("Devices by state", Object.entries(STATES), [
    ["State", ([state]) => state],
    ["Devices", ([state]) => count(devices[state]), "num"],
    ["Meaning", ([, meaning]) => meaning, "only-wide"],
  ]);
  const failed = failures.length > 0 && panel("Failed devices", null, dataTable("Failed devices", failures, [
    ["Device", (failure) => link("devices", failure.deviceId)],
    ["State", (failure) => failure.state],
    ["Error", ({ error }) => (typeof error === "string" || error === null ? (error ?? "") : JSON.stringify(error))],
  ]), note("At most 100 devices are listed."));
  const caveat = !rollout.isCountComplete && note("Some partitions don't answer, so these counts are too low.");
  return [panel("Plan", null, h("div", { class: "pad" }, summary), stages), panel("Devices", null, counts, caveat), failed];
}

/**
 * The page `#/rollouts/NAME`.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function rollout(element, [name]) {
  const page = h("div", { class: "page" });
  append(element, [page]);
  const loader = loadInto(page, () => hub.call("GET", pathOf(name)), (/** @type {Rollout} */ found) => [
    detailHeading("rollouts", name, statusBadge(found), h("span", { class: "spring" }), store.session.may.changeRollouts && controls(found, loader.refresh)),
    details(found),
  ], REFRESH_MS);
  return { title: name, leave: loader.leave };
}
