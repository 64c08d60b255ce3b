// Shared access policies: their permissions and keys. They are the entries of the hub setting `policies`.

import { confirmDialog, formDialog, resultDialog } from "../dialog.js";
import { append, h, icon, panel } from "../dom.js";
import * as hub from "../hub.js";
import * as hubSettings from "../hub-settings.js";
import { editor } from "../schema-form.js";
import * as store from "../store.js";
import { button, codeList, dataTable, labeled, link, loadInto, note, randomKey, secret, textInput } from "../widgets.js";
import { coverage } from "./permissions.js";

const SETTING = "policies";

/** @typedef {{rights: string[], primaryKey: string, secondaryKey: string, devices?: string[], streams?: string[], actions?: string[]}} Policy */

/**
 * @typedef {object} Policies The policies as the page has loaded them.
 * @property {Record<string, Policy>} all
 * @property {import("../schema-form.js").Schema} schema The schema of one policy.
 * @property {string} host
 * @property {(name: string, policy?: Policy, result?: ReturnType<typeof connectionStrings>) => Promise<void>} save Stores a policy, or deletes it.
 */

/**
 * @param {Policies} policies
 * @param {string} name
 * @param {Policy} policy
 */
function connectionStrings({ host }, name, policy) {
  const connectionString = (/** @type {string} */ key) => `HostName=${host};SharedAccessKeyName=${name};SharedAccessKey=${key}`;
  const content = [secret("With the primary key", connectionString(policy.primaryKey)), secret("With the secondary key", connectionString(policy.secondaryKey))];
  return { title: `Connection strings of ${name}`, content };
}

/**
 * @param {Policies} policies
 * @param {string} name
 */
function showKeys(policies, name) {
  const { title, content } = connectionStrings(policies, name, policies.all[name]);
  resultDialog(title, content);
}

/**
 * The form of a policy without its keys, which are generated and rotated separately.
 * @param {Policies} policies
 * @param {Partial<Policy>} policy
 */
function permissionsEditor({ schema }, policy) {
  const properties = Object.entries(schema.properties).filter(([, property]) => !property.writeOnly);
  const { element, read } = editor({ ...schema, properties: Object.fromEntries(properties) }, policy);
  // A form can't omit a list that the policy had. Devices that the user has entered replace the emptied streams, and the reverse.
  const withoutReplacedList = (/** @type {Policy} */ changed) => {
    if (changed.streams?.length === 0 && changed.devices?.length > 0) delete changed.streams;
    if (changed.devices?.length === 0 && changed.streams?.length > 0) delete changed.devices;
    return changed;
  };
  return { element, read: () => withoutReplacedList(read()) };
}

/** @param {Policies} policies */
function add(policies) {
  const nameInput = textInput({ required: true });
  const permissions = permissionsEditor(policies, { primaryKey: randomKey(), secondaryKey: randomKey() });
  const run = async () => {
    const name = nameInput.value.trim();
    if (Object.hasOwn(policies.all, name)) throw new Error(`The policy ${name} already exists.`);
    const policy = permissions.read();
    await policies.save(name, policy, connectionStrings(policies, name, policy));
  };
  formDialog({ title: "Add a policy", content: [labeled("Name", nameInput), permissions.element], action: "Add", run });
}

/**
 * @param {Policies} policies
 * @param {string} name
 */
function edit(policies, name) {
  const permissions = permissionsEditor(policies, policies.all[name]);
  formDialog({ title: `Edit ${name}`, content: permissions.element, action: "Save", run: () => policies.save(name, permissions.read()) });
}

/**
 * @param {Policies} policies
 * @param {string} name
 */
function rotateKey(policies, name) {
  const consequence = "The policy gets a new primary key, and the current primary key becomes the secondary key. " +
    "Clients that use the current secondary key lose access.";
  confirmDialog(`Rotate the key of ${name}?`, consequence, "Rotate key", async () => {
    const policy = { ...policies.all[name], primaryKey: randomKey(), secondaryKey: policies.all[name].primaryKey };
    await policies.save(name, policy, connectionStrings(policies, name, policy));
  });
}

/**
 * @param {Policies} policies
 * @param {string} name
 */
function remove(policies, name) {
  const isOwn = !store.session.role && store.session.policy === name;
  const consequence = ["All clients that use its keys lose access. The keys can't be recovered.", isOwn && " You are signed in with this policy."];
  confirmDialog(`Delete the policy ${name}?`, consequence, "Delete", () => policies.save(name));
}

/** @param {Policies} policies */
function policyPanel(policies) {
  const mayChange = store.session.may.changeSettings;
  const actions = (/** @type {string} */ name) => [
    button("Keys", () => showKeys(policies, name), "quiet"),
    mayChange && [
      button("Edit", () => edit(policies, name), "quiet"),
      button("Rotate key", () => rotateKey(policies, name), "quiet"),
      button("Delete", () => remove(policies, name), "quiet"),
    ],
  ];
  const list = dataTable("Policies", Object.keys(policies.all), [
    ["Policy", (name) => (store.session.may.audit ? link("permissions", `policy ${name}`, name) : h("b", null, name))],
    ["Permissions", (name) => codeList(policies.all[name].rights, "none")],
    ["Covers", (name) => coverage(policies.all[name])],
    ["Allowed actions", (name) => codeList(policies.all[name].actions ?? [], "all"), "only-wide"],
    ["Actions", actions, "actions"],
  ]);
  const addButton = mayChange && button([icon("plus", "small"), "Add policy"], () => add(policies));
  const hint = "Back-end services and the CLI authenticate with the connection string of a policy.";
  return panel("Shared access policies", addButton, list, note(store.session.may.audit ? `${hint} Select a name to see its effective permissions.` : hint));
}

/**
 * The page `#/policies`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function policies(element) {
  const page = h("div", { class: "page" });
  append(element, [page]);
  const loader = loadInto(page, () => Promise.all([hubSettings.schemas(), hubSettings.read(SETTING), hub.host()]), ([schemas, stored, host]) => {
    /** @type {Policies["save"]} */
    const save = async (name, policy, result) => {
      await hubSettings.write(SETTING, { ...stored.value, [name]: policy }, stored.etag, result);
      await loader.refresh();
    };
    const schema = /** @type {Policies["schema"]} */ (schemas[SETTING].additionalProperties);
    return policyPanel({ all: stored.value, schema, host, save });
  });
  return loader;
}
