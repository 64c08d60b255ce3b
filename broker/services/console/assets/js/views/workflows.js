// The list of workflows, and the page of one workflow with its runs.

import { confirmDialog, formDialog, resultDialog } from "../dialog.js";
import { append, empty, h, icon, panel, problem } from "../dom.js";
import { bytes, count, date, short } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { badge, codeList, dataTable, detailHeading, facts, labeled, loadInto, note, plural, redraw, secret, select, textInput, withCode } from "../widgets.js";
import { Draft, unsavedDrafts } from "../workflows/draft.js";
import { codeInput, jsonOf } from "../workflows/fields.js";
import { isSameName, pretty } from "../workflows/json.js";
import { runList } from "../workflows/run-list.js";
import { REFRESH_MS, pathOf, statusBadge, workflowLink } from "../workflows/runs.js";
import { TEMPLATES, exampleBody } from "../workflows/templates.js";
import { workflowEditor } from "./workflow-editor.js";
import { workflowRun } from "./workflow-run.js";

/**
 * @typedef {{workflow: string, started: number, live: number, ended: number, failed: number, bytes: number, lag: number, missed: number, lastError?: string,
 *   open?: number, repeats?: number, triggerErrors?: number}} Counts
 * @typedef {object} Workflow
 * @property {string} app
 * @property {string} name
 * @property {{state: string, kind: string, version: string, changedTime: string, triggers: Record<string, string>}} [properties]
 *   Deleted workflows and Durable Functions have only runs.
 * @property {Counts} [counts]
 * @property {number} [perMinute]
 * @typedef {{all: Workflow[], unavailable: number}} Overview
 */

const RATE_WINDOW_MS = 60_000;

/**
 * Returns a function that loads all workflows. It derives their rates from its own earlier answers.
 * @returns {() => Promise<Overview>}
 */
function overviewLoader() {
  /** @type {{at: number, counts: Map<string, Counts>}[]} */
  let samples = [];
  return async () => {
    const [deployed, status] = await Promise.all([hub.call("GET", "workflows"), hub.call("GET", "workflows/$status")]);
    const now = performance.now(), unavailable = status.unavailable.length;
    /** @type {Map<string, Counts>} */
    const counts = new Map(status.value.map((/** @type {Counts} */ row) => [row.workflow, row]));
    /** @type {Map<string, Workflow>} */
    const known = new Map(deployed.value.map((/** @type {Workflow} */ found) => [`${found.app}/${found.name}`, found]));
    samples = unavailable > 0 ? [] : samples.filter(({ at }) => now - at < RATE_WINDOW_MS);
    const [oldest] = samples;
    if (unavailable === 0) samples.push({ at: now, counts });
    const all = [...new Set([...known.keys(), ...counts.keys()])].map((id) => {
      const [app, ...name] = id.split("/");
      // A new leader counts from zero.
      const started = (counts.get(id)?.started ?? 0) - (oldest?.counts.get(id)?.started ?? 0);
      const perMinute = oldest && started >= 0 ? Math.round((started * 60_000) / (now - oldest.at)) : undefined;
      return { app, name: name.join("/"), ...known.get(id), counts: counts.get(id), perMinute };
    });
    return { all, unavailable };
  };
}

/** @param {Workflow} found */
const stateBadge = ({ app, properties }) => (properties ? statusBadge(properties.state) : badge("", app === "$durable" ? "Durable Functions" : "Deleted"));

/** @param {number} unavailable */
const caveat = (unavailable) => unavailable > 0 && note(`The counts are too low, because ${plural(unavailable, "partition")} didn't answer.`);

/** @type {(text: string, onclick: () => unknown) => HTMLElement} */
const control = (text, onclick) => h("button", { type: "button", "data-key": text, onclick }, text);

function createDialog() {
  const app = textInput({ required: true }), name = textInput({ required: true });
  const radios = TEMPLATES.map((_, index) => h("input", { type: "radio", name: "template", checked: index === 0 }));
  formDialog({
    title: "New workflow",
    content: [
      labeled("App", app, "A new or existing app. Its workflows share connections and versions."), labeled("Name", name),
      h("div", { class: "flow-options", role: "radiogroup", "aria-label": "Template" }, TEMPLATES.map(({ title, description }, index) =>
        h("label", { class: "flow-option" }, radios[index], title, h("span", { class: "hint" }, description)))),
    ],
    action: "Open editor",
    async run() {
      const wanted = { app: app.value.trim().toLowerCase(), name: name.value.trim() };
      const existing = [...(await hub.call("GET", "workflows")).value, ...unsavedDrafts()];
      if (existing.some((other) => other.app === wanted.app && isSameName(other.name, wanted.name))) throw new Error("A workflow or draft with this name exists.");
      // The names can't be changed in the editor, so the hub checks them now, with the empty template.
      await hub.call("POST", pathOf(wanted.app, wanted.name, "validate"), { properties: { definition: TEMPLATES.at(-1).definition } });
      const { definition, mocks } = TEMPLATES[radios.findIndex((radio) => radio.checked)];
      new Draft(wanted.app, wanted.name, definition).trial = { mocks };
      router.go(`#/${pathOf(wanted.app, wanted.name, "edit")}`);
    },
  });
}

/** @param {Overview} overview */
function workflowTable({ all, unavailable }) {
  if (all.length === 0) return empty("workflow", "No workflows", withCode("Create a workflow from a template, or deploy an app with `fleetline workflows deploy`."));
  return [dataTable("Workflows", all, [
    ["Workflow", ({ app, name }) => workflowLink(app, name)],
    ["State", (found) => [stateBadge(found), " ", found.counts?.lastError && badge("warn", "Trigger error")]],
    ["Runs/min", ({ perMinute }) => short(perMinute), "num only-wide"],
    ["Active", ({ counts }) => count(counts?.live ?? 0), "num"],
    ["Ended", ({ counts }) => count(counts?.ended ?? 0), "num only-wide"],
    ["Failed", ({ counts }) => count(counts?.failed ?? 0), "num only-wide"],
    ["Open failures", ({ counts }) => (counts?.open > 0 ? badge("bad", count(counts.open)) : "0"), "num"],
    ["Lag", ({ counts }) => count(counts?.lag ?? 0), "num only-wide"],
  ]), caveat(unavailable)];
}

/**
 * The page `#/workflows`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function workflows(element) {
  const list = h("div"), runs = runList({});
  const create = store.session.may.changeWorkflows && h("button", { type: "button", class: "main-action", onclick: createDialog }, icon("plus", "small"), "New workflow");
  const drafts = unsavedDrafts().map(({ app, name }) => h("p", { class: "pad note" }, h("a", { href: `#/${pathOf(app, name, "edit")}` }, `Unsaved draft of ${app}/${name}`)));
  append(element, [h("div", { class: "page" }, panel("Workflows", create, list, drafts), runs.element)]);
  const loader = loadInto(list, overviewLoader(), workflowTable, REFRESH_MS);
  return { leave: () => { loader.leave(); runs.leave(); } };
}

/** @param {Workflow} found */
async function startDialog({ app, name, properties }) {
  const { definition } = (await hub.call("GET", pathOf(app, name))).properties;
  const body = codeInput(pretty(exampleBody(definition)), 8);
  formDialog({
    title: `Start ${name}`,
    content: labeled("Trigger body", body, "The run makes real calls. To mock them, use Try in the editor."),
    action: "Start run",
    async run() {
      const path = pathOf(app, name, "triggers", Object.keys(properties.triggers)[0], "run");
      const { runs } = await hub.call("POST", path, pretty(jsonOf(body)), { "content-type": "application/json" });
      if (runs.length === 0) throw new Error("No run has started, because the trigger filters out this body.");
      router.go(`#/${pathOf(app, name, "runs", runs[0])}`);
    },
  });
}

/**
 * Asks what becomes of the records that have arrived while the workflow was disabled.
 * @param {Workflow} found
 * @param {() => Promise<void>} refresh
 */
function enableDialog({ app, name, counts }, refresh) {
  const choice = select([["", "Process them"], ["now", "Skip them, and continue with new records"]]);
  formDialog({
    title: `Enable ${name}?`,
    content: labeled("Waiting records", choice, `Its triggers haven't read ${plural(counts.lag, "record")}.`),
    action: "Enable",
    run: () => hub.call("POST", hub.withQuery(pathOf(app, name, "enable"), choice.value ? { from: choice.value } : {})).then(refresh),
  });
}

/**
 * @param {Workflow} found
 * @param {() => Promise<void>} refresh
 */
function controls(found, refresh) {
  const { app, name, properties } = found, { may } = store.session;
  const request = Object.keys(properties.triggers).find((trigger) => isSameName(properties.triggers[trigger], "Request"));
  /** @param {Error} error */
  const report = (error) => resultDialog("The request failed", problem(error));
  /** @param {...string} parts */
  const post = (...parts) => hub.call("POST", pathOf(app, name, ...parts));
  const showUrl = () => post("triggers", request, "listCallbackUrl").then(({ value }) => resultDialog("Trigger URL", secret("Anybody with this URL can start runs.", value)), report);
  const disable = () => confirmDialog(`Disable ${name}?`, "Its triggers start no more runs. Messages, alarms and other events wait until you enable it again. Active runs continue.", "Disable", () => post("disable").then(refresh));
  const remove = () => confirmDialog(`Delete ${name}?`, "Its definition is removed from the app.", "Delete", async () => {
    await hub.call("DELETE", pathOf(app, name));
    router.go("#/workflows");
  });
  return h("div", { class: "flow-tools" },
    may.operateWorkflows && [
      request && control("Trigger URL", showUrl),
      properties.state === "Enabled"
        ? [control("Start run", () => startDialog(found).catch(report)), control("Disable", disable)]
        : control("Enable", () => (found.counts?.lag > 0 ? enableDialog(found, refresh) : post("enable").then(refresh, report))),
    ],
    may.changeWorkflows && [control("Delete", remove), h("a", { class: "button", href: `#/${pathOf(app, name, "edit")}` }, icon("edit", "small"), "Edit")]);
}

/** @param {Workflow} found */
const summary = ({ properties, counts, perMinute }) => h("div", { class: "pad stack" }, facts([
  Boolean(properties) && ["Triggers", codeList(Object.keys(properties.triggers), "none")],
  Boolean(properties) && ["Version", `${properties.version} (${date(Date.parse(properties.changedTime))})`],
  Boolean(properties) && ["Kind", properties.kind],
  ["Runs/min", short(perMinute)],
  ["Active", count(counts?.live ?? 0)],
  ["Failed", `${count(counts?.failed ?? 0)} of ${count(counts?.ended ?? 0)}`],
  counts?.failed > 0 && ["Still open", count(counts.open)],
  ["Lag", plural(counts?.lag ?? 0, "record")],
  counts?.missed > 0 && ["Expired unread", plural(counts.missed, "record")],
  counts?.repeats > 0 && ["Repeats skipped", count(counts.repeats)],
  counts?.triggerErrors > 0 && ["Trigger errors", count(counts.triggerErrors)],
  ["History", bytes(counts?.bytes ?? 0)],
]), counts?.lastError && h("p", { class: "problem" }, `Last trigger error: ${counts.lastError}`));

/**
 * The page `#/workflows/APP/NAME`, and the pages below it.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function workflow(element, [app, name, section, id]) {
  if (name === undefined) return workflows(element);
  const page = h("div", { class: "page" });
  append(element, [page]);
  if (section === "runs" && id) return workflowRun(page, id);
  if (section === "edit" && store.session.may.changeWorkflows) return workflowEditor(page, app, name);
  const heading = h("div", { class: "stack" }), status = h("section", { class: "panel run-summary", "aria-label": "Workflow" });
  const runs = runList({ app, workflow: name });
  append(page, [heading, status, runs.element]);
  const load = overviewLoader();
  async function request() {
    const { all, unavailable } = await load();
    const found = all.find((other) => other.app === app && isSameName(other.name, name));
    if (!found) throw new Error(`There is no workflow ${app}/${name}.`);
    return { found, unavailable };
  }
  let shownHeading = "";
  const loader = loadInto(status, request, ({ found, unavailable }) => {
    // The counts change all the time, and a button that is replaced during a click loses that click.
    const text = JSON.stringify([found.properties]);
    if (text !== shownHeading) {
      redraw(heading, detailHeading("workflows", `${app}/${name}`, stateBadge(found), h("span", { class: "spring" }), found.properties && controls(found, loader.refresh)));
    }
    shownHeading = text;
    return [summary(found), caveat(unavailable)];
  }, REFRESH_MS);
  return { title: name, leave: () => { loader.leave(); runs.leave(); } };
}
