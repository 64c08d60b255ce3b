// The setting `alarm-rules`: its list with each rule's counts, and an editor that tries a rule on stored messages.

import { confirmDialog, formDialog } from "../dialog.js";
import { append, empty, fill, h, icon, panel, problem } from "../dom.js";
import { count, duration } from "../format.js";
import * as settings from "../hub-settings.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { button, dataTable, labeled, loadInto, note, plural, select, textInput, withCode } from "../widgets.js";
import { SEVERITIES, alarmCards, missingNotice, severityBadge } from "./alarms.js";
import { muteDialog } from "./alarm-mutes.js";
import { DECODERS } from "./field-chooser.js";

/** @typedef {Record<string, any>} Rule */

const SETTING = "alarm-rules";
const TRIAL_ALARMS_SHOWN = 10;
const REFRESH_MS = 5000;

/** @type {{name: string, label: string, hint: string, kind?: string, isDuration?: boolean, isRequired?: boolean, options?: [string, string][]}[]} */
const FIELDS = [
  { name: "when", kind: "threshold", isRequired: true, label: "Raise when", hint: "A route condition, such as `$body.temp > 80`." },
  { name: "for", kind: "threshold", isDuration: true, label: "Raise after", hint: "How long it must hold, such as `5m`. The default is at once." },
  { name: "clear", kind: "threshold", label: "Clear when", hint: "Such as `$body.temp < 75`. By default, when the first condition is false." },
  { name: "clearFor", kind: "threshold", isDuration: true, label: "Clear after", hint: "How long that must hold. The default is at once." },
  { name: "silentFor", kind: "silence", isDuration: true, isRequired: true, label: "Silent for", hint: "Such as `10m`. Any message clears the alarm." },
  { name: "grace", kind: "silence", isDuration: true, label: "Grace period", hint: "The time to reconnect after a node has started or was lost. The default is `5m`." },
  { name: "target", label: "Devices", hint: "Such as `tags.type = 'boiler'`. The default is all devices." },
  { name: "topic", label: "MQTT topics", hint: "A filter, such as `tele/+/SENSOR`, to read topics instead of devices." },
  { name: "each", kind: "threshold", label: "Array of readings", hint: "Such as `$body.readings`. Expressions read each of them as `$item`." },
  { name: "series", kind: "threshold", label: "Series key", hint: "Such as `$body.tag`. Each series has its own alarm, as modules and components do." },
  { name: "time", kind: "threshold", label: "Time of a reading", hint: "Such as `$item.ts`, or `device` for the creation time. The default is the arrival." },
  { name: "decode", kind: "threshold", options: DECODERS, label: "Encoding", hint: "How the body is decoded." },
  { name: "description", label: "Description", hint: "A text for the alarms." },
];

/**
 * Replaces or removes one rule. Changes that others have made to other rules meanwhile are kept.
 * @param {string} name
 * @param {Rule | undefined} before The rule as the user has seen it.
 * @param {Rule | undefined} after
 */
async function saveRule(name, before, after) {
  const { value, etag } = await settings.read(SETTING);
  const rules = new Map(Object.entries(value));
  if (JSON.stringify(rules.get(name)) !== JSON.stringify(before)) {
    throw new Error(before ? "The rule has changed since you opened it, so nothing was saved. Close this dialog to see its new form." : `A rule named ${name} exists already.`);
  }
  if (after) rules.set(name, after);
  else rules.delete(name);
  await settings.write(SETTING, Object.fromEntries(rules), etag);
}

/** @param {string[]} [warnings] */
const warningList = (warnings = []) => warnings.map((text) => h("p", { class: "warning-text" }, withCode(text)));

/** @param {any} answer */
const trialResult = (answer) => [
  h("p", null, h("b", null, `${plural(answer.total, "alarm")} in ${plural(answer.messages, "message")}.`),
    answer.skipped > 0 && ` ${count(answer.skipped)} were skipped, because they were unreadable or had no usable value for the rule.`),
  warningList(answer.warnings),
  missingNotice(answer) || (!answer.isComplete && problem("The trial reached its limit before the end of the period. Choose a shorter period.")),
  alarmCards(answer.alarms.slice(0, TRIAL_ALARMS_SHOWN), false),
  answer.total > TRIAL_ALARMS_SHOWN && h("p", { class: "note" }, `Only the newest ${TRIAL_ALARMS_SHOWN} are shown.`),
];

/** @param {() => Rule} rule */
function trial(rule) {
  const period = select([["1h", "Last hour"], ["6h", "Last 6 hours"], ["24h", "Last 24 hours"], ["7d", "Last 7 days"]]);
  period.setAttribute("aria-label", "Period");
  const result = h("div", { class: "stack", role: "status" });
  const start = button([icon("play", "small"), "Try on stored messages"], async () => {
    const pending = h("p", { class: "note" }, "Trying…");
    start.disabled = true;
    fill(result, pending);
    const outcome = await hub.call("POST", "hub/alarm-rules/test", { rule: rule(), since: period.value }).then(trialResult, problem);
    start.disabled = false;
    // An edit has made this result obsolete.
    if (!pending.isConnected) return;
    fill(result, outcome);
    result.scrollIntoView({ block: "nearest" });
  });
  return { element: h("div", { class: "stack trial" }, h("div", { class: "buttons" }, start, period), result), reset: () => fill(result) };
}

/** @param {Rule} before */
function ruleForm(before) {
  const kind = select([["threshold", "A value crosses a threshold"], ["silence", "A device or topic falls silent"]], before.silentFor ? "silence" : "threshold");
  const severity = select(SEVERITIES, before.severity);
  const fields = FIELDS.map((field) => {
    const stored = before[field.name];
    const input = field.options ? select(field.options, stored) : textInput({ value: field.isDuration && stored !== undefined ? duration(stored) : stored });
    return { ...field, input, element: labeled(field.label, input, field.hint) };
  });
  const showKind = () => {
    for (const field of fields) {
      field.element.hidden = (field.kind ?? kind.value) !== kind.value;
      field.input.required = Boolean(field.isRequired) && !field.element.hidden;
    }
  };
  kind.addEventListener("change", showKind);
  showKind();

  /** The hub parses the durations. Fields of a later release are kept. */
  function rule() {
    /** @type {Rule} */
    const after = { ...before, severity: severity.value };
    for (const { name, input, element } of fields) {
      if (element.hidden || input.value.trim() === "") delete after[name];
      else after[name] = input.value.trim();
    }
    return after;
  }
  const tried = store.session.may.testRoutes ? trial(rule) : null;
  const inputs = h("div", { class: "fields", oninput: tried?.reset }, labeled("Kind", kind), labeled("Severity", severity), fields.map((field) => field.element));
  return { element: h("div", { class: "stack rule-form" }, inputs, tried?.element), rule };
}

/**
 * @param {string | null} name Null adds a rule.
 * @param {Rule | undefined} before
 * @param {() => Promise<void>} refresh
 */
function editRule(name, before, refresh) {
  const newName = textInput({ required: true });
  const form = ruleForm(before ?? {});
  formDialog({
    title: name === null ? "Add an alarm rule" : `Edit the rule ${name}`,
    content: [name === null ? labeled("Name", newName) : h("p", { class: "note" }, "Saving keeps the rule's active alarms. It restarts the durations, unless only the description or the severity changes."), form.element],
    action: "Save",
    run: () => saveRule(name ?? newName.value.trim(), before, form.rule()).finally(refresh),
  });
}

/** @param {Rule} rule */
const conditionOf = (rule) =>
  (rule.silentFor ? `silent for ${duration(rule.silentFor)}` : [h("code", null, rule.when), rule.for > 0 && ` for ${duration(rule.for)}`]);

/** @typedef {{name: string, evaluated: number, skipped: number, active: number, warnings: string[]}} Counts */

/** @param {Rule} rule */
function scopeOf(rule) {
  if (rule.topic) return ["topics ", h("code", null, rule.topic)];
  return rule.target ? h("code", null, rule.target) : "all devices";
}

/**
 * @param {Record<string, Rule> | null} rules Null if the user can't read settings.
 * @param {Counts[]} counts
 * @param {() => Promise<void>} refresh
 */
function ruleTable(rules, counts, refresh) {
  const { may } = store.session;
  const names = rules ? Object.keys(rules) : counts.map(({ name }) => name);
  if (names.length === 0) return empty("bell", "No alarm rules", "A rule raises an alarm when a value crosses a threshold or a device falls silent.");
  const countsOf = (/** @type {string} */ name) => counts.find((one) => one.name === name);
  /** @param {string} name */
  const remove = (name) => confirmDialog(`Delete the rule ${name}?`, "Its active alarms are cleared.", "Delete", () => saveRule(name, rules[name], undefined).finally(refresh));
  /** @type {(text: string, name: string, onclick: () => void) => HTMLElement} */
  const action = (text, name, onclick) => h("button", { type: "button", class: "quiet", "data-key": `${text} ${name}`, onclick }, text);
  const actions = (/** @type {string} */ name) => [
    may.operateAlarms && action("Mute", name, () => muteDialog({ rule: name }, () => router.go(`#/alarms?rule=${encodeURIComponent(name)}`))),
    rules && may.changeSettings && [action("Edit", name, () => editRule(name, rules[name], refresh)), action("Delete", name, () => remove(name))],
  ];
  const activity = (/** @type {Counts | undefined} */ found) =>
    found && [[`${count(found.evaluated)} evaluated`, `${count(found.skipped)} skipped`, plural(found.active, "active alarm")].map((text) => h("div", null, text))];
  return dataTable("Alarm rules", names, [
    ["Rule", (name) => [h("a", { class: "name-link", href: `#/alarms?state=all&rule=${encodeURIComponent(name)}` }, name), rules && h("div", null, severityBadge(rules[name].severity))]],
    [rules ? "Condition" : "Warnings", (name) => [rules && conditionOf(rules[name]), warningList(countsOf(name)?.warnings)], "wraps"],
    rules !== null && ["Reads", (name) => scopeOf(rules[name]), "wraps only-wide"],
    counts.length > 0 && ["Messages", (name) => activity(countsOf(name)), "note"],
    Boolean(may.changeSettings || may.operateAlarms) && ["Actions", actions, "actions"],
  ]);
}

/**
 * The page `#/alarm-rules`. Users who can't read settings still see the counts, and can try a rule.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function alarmRules(element) {
  const { may } = store.session;
  const list = h("div");
  /** @type {Promise<Record<string, Rule>> | null} The audit log records each read of a setting, so only the counts are polled. */
  let rules = null;
  const refresh = () => {
    rules = null;
    return loader.refresh();
  };
  async function request() {
    rules ??= may.settings ? settings.read(SETTING).then(({ value }) => value) : null;
    const stored = await rules?.catch((error) => {
      rules = null;
      throw error;
    }) ?? null;
    // The rules stay editable without their counts.
    const counts = may.live ? await hub.call("GET", "hub/alarm-rules").catch((error) => ({ error: error.message })) : {};
    return { stored, counts };
  }
  const render = (/** @type {{stored: Record<string, Rule> | null, counts: any}} */ { stored, counts }) => [
    counts.error && problem(`The counts are missing: ${counts.error}`),
    counts.missingPartitions?.length > 0 && problem(`The counts are too low: no answer from partition ${counts.missingPartitions.join(", ")}.`),
    (stored || counts.rules) && ruleTable(stored, counts.rules ?? [], refresh),
  ];
  const loader = loadInto(list, request, render, REFRESH_MS);
  const add = Boolean(may.changeSettings) && button([icon("plus", "small"), "Add rule"], () => editRule(null, undefined, refresh), "main-action");
  const explanation = note("Only the hub's owners can see and save the conditions of rules. Trying a rule changes nothing.");
  append(element, [h("div", { class: may.settings ? "page" : "page narrow" }, (may.settings || may.live) && panel("Alarm rules", add, list),
    !may.settings && panel("Try an alarm rule", null, h("div", { class: "pad" }, ruleForm({}).element), explanation))]);
  return loader;
}
