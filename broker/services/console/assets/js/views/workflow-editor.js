// The workflow editor: the diagram of a draft, a form or JSON beside it, and the problems that the hub finds in the draft.

import { confirmDialog } from "../dialog.js";
import { fill, h, icon, panel, problem, segments, setText } from "../dom.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import { badge, button, detailHeading, note, plural } from "../widgets.js";
import { connectionOf, loadCatalog, operationOf, pickOperation } from "../workflows/catalog.js";
import { dataExpressions } from "../workflows/completion.js";
import { connectionDialog } from "../workflows/connections.js";
import { allSteps, idOf, insertAction, removeAction, unusedName } from "../workflows/definition.js";
import { diagram } from "../workflows/diagram.js";
import { Draft } from "../workflows/draft.js";
import { applyInput, codeInput } from "../workflows/fields.js";
import { focusDetails, returnOnEscape } from "../workflows/focus.js";
import { isObject, parse, replaceMembers } from "../workflows/json.js";
import { runViewer } from "../workflows/run-viewer.js";
import { pathOf, statusBadge } from "../workflows/runs.js";
import { stepForm } from "../workflows/step-form.js";
import { failureView } from "../workflows/step-result.js";
import { exampleBody } from "../workflows/templates.js";
import { tryDialog } from "../workflows/try.js";

/**
 * @typedef {import("../workflows/definition.js").Step} Step
 * @typedef {{step?: string, message: string, isWarning?: boolean}} Problem
 */

/** The hub checks the draft when the user has stopped typing for this long. */
const CHECK_DELAY_MS = 500;
/** A diagram with more steps is redrawn with that check, and not after each keystroke. */
const LIVE_STEPS_MAX = 30;

class Editor {
  /** @type {Problem[]} */
  problems = [];
  /** @type {import("../workflows/runs.js").Run | undefined} */
  lastTry;
  selected = "";
  mode = "form";
  checkTimer = 0;
  picture = diagram();
  state = h("span", { role: "status" });
  verdict = h("span", { class: "note", role: "status" });
  saveError = h("div", { class: "stack" });
  problemList = h("ul", { class: "flow-problems", "aria-label": "Problems" });
  stepTools = h("span");
  form = h("form", { class: "pad stack flow-form", onsubmit: (/** @type {Event} */ event) => event.preventDefault() });
  body = h("div", { class: "stack" });
  undoButton = button("Undo", () => { this.draft.undo(); this.restructured(); });
  discardButton = button("Discard", () => this.discard());
  saveButton = button("Save", () => this.save(), "main-action");

  /**
   * @param {HTMLElement} page
   * @param {Draft} draft
   * @param {import("../workflows/catalog.js").Catalog} catalog
   */
  constructor(page, draft, catalog) {
    this.draft = draft;
    this.catalog = catalog;
    const modes = segments("Edit as", [["form", "Form"], ["json", "JSON"]], this.mode, (/** @type {string} */ mode) => { this.mode = mode; this.drawForm(); });
    // Invalid input is not in the draft yet, so switching would lose it.
    modes.addEventListener("click", (/** @type {Event} */ event) => { if (!this.form.reportValidity()) event.stopPropagation(); }, true);
    this.side = h("section", { class: "panel flow-side", "aria-label": "Step" },
      h("header", null, modes, h("span", { class: "spring" }), this.stepTools), this.form, this.problemList);
    returnOnEscape(this.side, this.picture.element);
    this.workspace = h("div", { class: "flow-split" }, panel("Draft", this.verdict, this.picture.element), this.side);
    const tryButton = button([icon("play", "small"), "Try"], () => this.form.reportValidity() && tryDialog(draft, (run) => this.showTry(run)));
    this.heading = detailHeading("workflows", `${draft.app}/${draft.name}`, this.state, h("span", { class: "spring" }),
      h("div", { class: "flow-tools" }, this.undoButton, this.discardButton, tryButton, this.saveButton));
    fill(page, this.heading, this.saveError, this.body);
    this.restructured();
  }

  get exit() { return this.draft.version ? `#/${pathOf(this.draft.app, this.draft.name)}` : "#/workflows"; }

  /** @param {unknown} [source] The input that has changed the draft. */
  changed(source) {
    this.draft.record(source);
    fill(this.saveError);
    this.drawState();
    const isDeferred = source && allSteps(this.draft.definition).length > LIVE_STEPS_MAX;
    // An outdated diagram must not be used to change the draft.
    if (isDeferred) this.picture.element.inert = true;
    else this.drawDiagram();
    setText(this.verdict, "Checking…");
    clearTimeout(this.checkTimer);
    this.checkTimer = setTimeout(() => this.check(), CHECK_DELAY_MS);
  }

  /** Redraws the form too, after a change that didn't come from the form. */
  restructured() {
    if (!this.workspace.isConnected) fill(this.body, this.workspace);
    this.draft.record();
    this.drawForm();
    this.changed();
  }

  async check() {
    const { draft, checkTimer } = this;
    if (this.picture.element.inert) this.drawDiagram();
    /** @type {Problem[]} */
    const problems = await hub.call("POST", pathOf(draft.app, draft.name, "validate"), draft.request()).then(
      (answer) => (answer?.warnings ?? []).map((/** @type {Problem} */ warning) => ({ ...warning, isWarning: true })),
      (error) => (error.details?.length > 0 ? error.details : [{ message: error.message }]));
    if (checkTimer !== this.checkTimer) return;
    const errors = problems.filter(({ isWarning }) => !isWarning).length;
    setText(this.verdict, errors > 0 ? plural(errors, "problem") : "No problems");
    if (JSON.stringify(problems) === JSON.stringify(this.problems)) return;
    this.problems = problems;
    const steps = allSteps(draft.definition);
    fill(this.problemList, problems.map(({ step: name, message, isWarning }) => {
      const step = steps.findLast((other) => other.name === name);
      return h("li", { class: isWarning ? "warn" : "bad" }, step && button(name, () => this.select(step)), isWarning && "Warning: ", message);
    }));
    this.drawDiagram();
  }

  drawState() {
    const { isUnsaved, canUndo, version } = this.draft;
    fill(this.state, isUnsaved ? badge("warn", "Unsaved") : badge("good", `Saved as version ${version}`));
    this.undoButton.disabled = !canUndo;
    this.discardButton.disabled = this.saveButton.disabled = !isUnsaved;
    this.heading.querySelector("a").href = this.exit;
  }

  drawDiagram() {
    this.picture.element.inert = false;
    this.picture.draw(this.draft.definition, {
      selected: this.selected,
      onSelect: (step) => this.select(step),
      onInsert: (edge) => this.form.reportValidity() && this.insert(edge),
      describe: (step) => {
        const errors = this.problems.filter((found) => found.step === step.name && !found.isWarning).length;
        return errors > 0 ? { tone: "bad", text: plural(errors, "problem") } : { text: operationOf(this.catalog, step)?.title };
      },
    });
  }

  drawForm() {
    const { draft, catalog } = this;
    const steps = allSteps(draft.definition);
    const step = steps.find(({ id }) => id === this.selected) ?? steps[0];
    this.selected = step?.id ?? "";
    if (this.mode === "json" || !step) {
      this.drawJson();
      return;
    }
    const operation = operationOf(catalog, step);
    const onChange = () => { this.selected = step.id; this.changed(document.activeElement); };
    fill(this.form, stepForm(draft.definition, step, operation, onChange, () => this.completions(step)));
    const connect = () => connectionDialog(catalog, draft.app, { name: connectionOf(step), kind: operation?.connectionKind }, () => this.changed());
    fill(this.stepTools, connectionOf(step) !== undefined && button("Set up connection", connect, "quiet"),
      step.isTrigger ? button("Change trigger", () => this.changeTrigger(step), "quiet") : button("Delete step", () => this.remove(step), "quiet"));
  }

  drawJson() {
    const input = codeInput(this.draft.text, 28);
    Object.assign(input, { className: "flow-json", ariaLabel: "Definition", wrap: "off" });
    fill(this.stepTools);
    fill(this.form, input, applyInput(input, (text) => {
      const value = parse(text);
      if (!isObject(value)) throw new Error("Enter a JSON object.");
      // A pasted workflow.json has the definition inside.
      this.draft.definition = isObject(value.definition) ? value.definition : value;
      this.changed(input);
    }));
  }

  /** @param {Step} step */
  completions(step) {
    const { definition, trial } = this.draft;
    const body = this.lastTry?.properties.trigger?.outputs?.body ?? trial.input ?? exampleBody(definition);
    return [...dataExpressions(definition, step, body, this.lastTry?.steps ?? []), ...this.catalog.functions.map((name) => `${name}(`)];
  }

  /** @param {Step} step */
  select(step) {
    if (!this.form.reportValidity()) return;
    this.selected = step.id;
    this.drawForm();
    this.drawDiagram();
    focusDetails(this.side);
    const json = this.form.querySelector(".flow-json");
    if (!json) return;
    const start = json.value.indexOf(`${JSON.stringify(step.name)}: {`);
    json.focus();
    json.setSelectionRange(start + 1, start + 1);
    json.scrollTop = (json.scrollHeight * (json.value.slice(0, start).split("\n").length - 2)) / json.value.split("\n").length;
  }

  /** @param {import("../workflows/definition.js").Edge} edge */
  insert(edge) {
    const parallel = h("input", { type: "checkbox" });
    const option = edge.to && h("label", { class: "check" }, parallel, `Run in parallel with ${edge.to.name}`);
    pickOperation("Add a step", this.catalog.actions, option, (operation) => {
      const name = unusedName(operation.title.replaceAll(" ", "_"), allSteps(this.draft.definition).map((step) => step.name));
      insertAction(parallel.checked ? { ...edge, to: undefined } : edge, name, structuredClone(operation.initial));
      this.selected = idOf(edge.branch, name);
      this.restructured();
      focusDetails(this.side);
    });
  }

  /** @param {Step} step */
  remove(step) {
    removeAction(step);
    this.restructured();
    focusDetails(this.side);
  }

  /** @param {Step} step */
  changeTrigger(step) {
    pickOperation("Change the trigger", this.catalog.triggers, null, (operation) => {
      replaceMembers(step.json, Object.entries(structuredClone(operation.initial)));
      this.draft.trial = { mocks: this.draft.trial.mocks };
      this.lastTry = undefined;
      this.restructured();
      focusDetails(this.side);
    });
  }

  /** @param {import("../workflows/runs.js").Run} run */
  showTry(run) {
    this.lastTry = run;
    const { status, error } = run.properties;
    const viewer = runViewer();
    const back = button([icon("edit", "small"), "Continue editing"], () => { fill(this.body, this.workspace); focusDetails(this.side); });
    fill(this.body, panel("Result with mocked calls", [statusBadge(status), back], error && h("div", { class: "pad" }, failureView(error))), viewer.element);
    viewer.show(run);
  }

  async save() {
    if (!this.form.reportValidity()) return;
    this.saveButton.disabled = true;
    fill(this.saveError);
    try {
      await this.draft.save(false);
    } catch (error) {
      if (error.status === 412) this.offerOverwrite();
      else fill(this.saveError, problem(error));
    }
    this.drawState();
  }

  offerOverwrite() {
    const cause = this.draft.version ? "Another version was deployed after you opened the editor." : "A workflow with this name exists.";
    confirmDialog("Overwrite the workflow?", `${cause} Your draft would replace it.`, "Overwrite", async () => {
      await this.draft.save(true);
      this.drawState();
    });
  }

  discard() {
    confirmDialog("Discard the draft?", "Your unsaved changes will be lost.", "Discard", async () => {
      this.draft.discard();
      router.go(this.exit);
    });
  }
}

/**
 * The page `#/workflows/APP/NAME/edit`.
 * @param {HTMLElement} page
 * @param {string} app
 * @param {string} name
 * @returns {import("../widgets.js").View}
 */
export function workflowEditor(page, app, name) {
  /** @type {Editor | undefined} */
  let editor;
  fill(page, note("Loading…"));
  Promise.all([Draft.open(app, name), loadCatalog()]).then(
    ([draft, catalog]) => { if (page.isConnected) editor = new Editor(page, draft, catalog); },
    (error) => fill(page, detailHeading("workflows", `${app}/${name}`), problem(error)));
  return { title: `Edit ${name}`, leave: () => clearTimeout(editor?.checkTimer) };
}
