// The structure of a workflow definition, and the editor's changes to it.
//
// A draft can be any JSON object, so nothing here assumes a valid definition. Changes leave unknown fields alone.
// Not here: validation, which the hub does.

import { elements, entries, get, isObject, isSameName, keyOf, replaceMembers, set } from "./json.js";

/**
 * @typedef {{label: string, owner: any, path: string}} Branch The steps at `path` in `owner`. They may not exist yet.
 * @typedef {object} Step A trigger or an action.
 * @property {string} id Unique in the definition. A trigger and an action can have the same name.
 * @property {string} name
 * @property {any} json
 * @property {boolean} isTrigger
 * @property {Branch} branch
 * @property {Step} [parent]
 * @typedef {{branch: Branch, from?: Step, to?: Step}} Edge A missing step stands for the start or the end of the branch.
 */

/** A call of a function whose argument is the name of an action. */
const REFERENCE = /\b(actions|actionBody|actionOutputs|body|outputs|items|iterationIndexes|result)\(\s*'((?:[^']|'')*)'/gi;

/** @param {string} text */
export const quoted = (text) => `'${text.replaceAll("'", "''")}'`;

/** @type {(step: Step, ...types: string[]) => boolean} */
export const hasType = (step, ...types) => types.some((type) => isSameName(get(step.json, "type"), type));

/** @param {Step} step */
export const isLoop = (step) => hasType(step, "Foreach", "Until");

/** @type {(definition: any, path?: "actions" | "triggers") => Branch} */
export const topLevel = (definition, path = "actions") => ({ label: "", owner: definition, path });

/** @param {Branch} branch */
const membersOf = (branch) => get(branch.owner, branch.path);

/** @type {(branch: Branch, name: string) => string} */
export const idOf = (branch, name) => `${branch.path === "triggers" ? "trigger" : "action"}:${name}`;

/** @type {(branch: Branch, parent?: Step) => Step[]} */
export const stepsOf = (branch, parent) => entries(membersOf(branch)).filter(([, json]) => isObject(json))
  .map(([name, json]) => ({ id: idOf(branch, name), name, json, isTrigger: branch.path === "triggers", branch, parent }));

/**
 * @param {Step} step
 * @returns {Branch[]}
 */
export function branchesOf(step) {
  const owner = step.json;
  if (hasType(step, "If")) return [{ label: "True", owner, path: "actions" }, { label: "False", owner, path: "else.actions" }];
  if (hasType(step, "Switch")) {
    const cases = entries(get(owner, "cases")).filter(([, json]) => isObject(json))
      .map(([name, json]) => ({ label: JSON.stringify(get(json, "case")) ?? name, owner: json, path: "actions" }));
    return [...cases, { label: "Default", owner, path: "default.actions" }];
  }
  return isLoop(step) || hasType(step, "Scope") ? [{ label: "", owner, path: "actions" }] : [];
}

/** @param {Step} step */
export const childrenOf = (step) => branchesOf(step).flatMap((branch) => stepsOf(branch, step));

/** @type {(step: Step) => Step[]} */
const withDescendants = (step) => [step, ...childrenOf(step).flatMap(withDescendants)];

/** @param {any} definition */
export const allSteps = (definition) => [...stepsOf(topLevel(definition, "triggers")), ...stepsOf(topLevel(definition)).flatMap(withDescendants)];

/**
 * The statuses of `earlier` after which `step` runs. Empty if it doesn't wait for `earlier`.
 * @param {Step} step
 * @param {Step} earlier
 * @returns {string[]}
 */
export const statusesAfter = (step, earlier) =>
  elements(entries(get(step.json, "runAfter")).find(([name]) => isSameName(name, earlier.name))?.[1]).filter((status) => typeof status === "string");

/**
 * @param {Step} step
 * @param {string} name
 * @param {string[]} statuses If empty, the step stops waiting for that action.
 */
export function setRunAfter(step, name, statuses) {
  const others = entries(get(step.json, "runAfter")).filter(([other]) => !isSameName(other, name));
  set(step.json, "runAfter", Object.fromEntries(statuses.length > 0 ? [...others, [name, statuses]] : others));
}

/** @type {(step: Step, siblings: Step[]) => Step[]} */
export const predecessorsOf = (step, siblings) =>
  entries(get(step.json, "runAfter")).flatMap(([name]) => siblings.filter((other) => other.id !== step.id && isSameName(other.name, name)));

/**
 * The actions that have ended when a step starts, nearest first.
 * @param {Step} step
 * @returns {Step[]}
 */
export function earlierSteps(step) {
  const siblings = stepsOf(step.branch, step.parent);
  const found = new Set(predecessorsOf(step, siblings));
  for (const earlier of found) predecessorsOf(earlier, siblings).forEach((other) => found.add(other));
  return [...[...found].flatMap(withDescendants), ...(step.parent ? earlierSteps(step.parent) : [])];
}

/**
 * @param {string} wanted
 * @param {string[]} taken
 */
export function unusedName(wanted, taken) {
  let name = wanted;
  for (let number = 2; taken.some((other) => isSameName(other, name)); number += 1) name = `${wanted}_${number}`;
  return name;
}

/**
 * Inserts an action on an edge. The action takes over the edge's statuses, so an error path stays an error path.
 * @param {Edge} edge
 * @param {string} name
 * @param {object} json
 */
export function insertAction({ branch, from, to }, name, json) {
  const runAfter = from ? { [from.name]: to ? statusesAfter(to, from) : ["Succeeded"] } : {};
  if (to && from) setRunAfter(to, from.name, []);
  if (to) setRunAfter(to, name, ["Succeeded"]);
  const members = entries(membersOf(branch));
  members.splice(members.findIndex(([other]) => other === from?.name) + 1, 0, [name, { ...json, runAfter }]);
  set(branch.owner, branch.path, Object.fromEntries(members));
}

/**
 * Removes an action. Its successors then wait for its predecessors.
 * @param {Step} step
 */
export function removeAction(step) {
  const siblings = stepsOf(step.branch);
  for (const later of siblings.filter((other) => statusesAfter(other, step).length > 0)) {
    setRunAfter(later, step.name, []);
    const inherited = predecessorsOf(step, siblings).filter((earlier) => statusesAfter(later, earlier).length === 0);
    for (const earlier of inherited) setRunAfter(later, earlier.name, statusesAfter(step, earlier));
  }
  delete membersOf(step.branch)[step.name];
}

/** @type {(object: any, from: string, to: string) => void} */
function renameKey(object, from, to) {
  const old = isObject(object) ? keyOf(object, from) : undefined;
  if (old !== undefined) replaceMembers(object, entries(object).map(([key, value]) => [key === old ? to : key, value]));
}

/** @type {(parent: any, from: string, to: string) => void} */
function renameReferences(parent, from, to) {
  for (const [key, value] of Object.entries(parent)) {
    if (isObject(value) || Array.isArray(value)) renameReferences(value, from, to);
    else if (typeof value === "string" && /^@(?!@)|@\{/.test(value)) {
      parent[key] = value.replace(REFERENCE, (call, callee, name) => (isSameName(`'${name}'`, quoted(from)) ? `${callee}(${quoted(to)}` : call));
    }
  }
}

/**
 * Renames a step, also in `runAfter` and in expressions. Throws if the name is empty or in use.
 * @param {any} definition
 * @param {Step} step
 * @param {string} name
 */
export function renameStep(definition, step, name) {
  if (name === "") throw new Error("Enter a name.");
  const id = idOf(step.branch, name);
  if (allSteps(definition).some((other) => other.id !== step.id && isSameName(other.id, id))) throw new Error(`Another step is named ${name}.`);
  renameKey(membersOf(step.branch), step.name, name);
  if (!step.isTrigger) {
    for (const sibling of stepsOf(step.branch)) renameKey(get(sibling.json, "runAfter"), step.name, name);
    renameReferences(definition, step.name, name);
  }
  Object.assign(step, { id, name });
}
