// The accounts of standard MQTT clients: credentials, permissions and the last refusal.

import { confirmDialog, formDialog, resultDialog } from "../dialog.js";
import { append, empty, fill, h, icon, panel } from "../dom.js";
import { count, date } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import { editor } from "../schema-form.js";
import * as store from "../store.js";
import {
  badge, button, capitalized, codeList, dataTable, detailHeading, facts, labeled, link, loadInto, note, plural, randomKey, secret, textInput,
} from "../widgets.js";
import { PAGE_ROWS, sessionTable, sessionsFrom } from "./mqtt-sessions.js";

/** The clients that the list shows at a time. */
const CLIENTS_SHOWN = 200;

/**
 * @typedef {object} Client
 * @property {string} name
 * @property {string} etag The version that the page has loaded.
 * @property {boolean} disabled
 * @property {string[]} publish
 * @property {string[]} subscribe
 * @property {string[]} denyPublish
 * @property {string[]} denySubscribe
 * @property {string[]} thumbprints
 * @property {boolean} byAuthority
 * @property {boolean} byToken
 * @property {Record<string, unknown>} attributes
 * @property {{time: string, node: number, reason: string}} [lastRefusal]
 */

/** @param {string} description */
const lines = (description) => ({ type: "array", items: { type: "string" }, description });

const ALLOW_RULES = {
  publish: lines("Topic filters that the client may publish to. `%u` stands for its user name, and `%c` for its client ID"),
  subscribe: lines("Topic filters that the client may subscribe to"),
};
const EDITABLE = {
  ...ALLOW_RULES,
  denyPublish: lines("Topic filters that the client may never publish to"),
  denySubscribe: lines("Topic filters whose messages the client never receives"),
  thumbprints: lines("SHA-256 thumbprints of client certificates that are accepted"),
  attributes: { type: "object", description: "Attributes that select the client's groups in the setting `mqtt-groups`" },
  byAuthority: { type: "boolean", description: "Accept a client certificate from a trusted CA" },
  byToken: { type: "boolean", description: "Accept a token from the OIDC identity provider" },
};
/** An emptied field is sent as its empty value, because the hub keeps a field that a request leaves out. */
const EMPTY = { attributes: {}, byAuthority: false, byToken: false };

/** @param {string} name */
const path = (name) => `hub/mqtt/clients/${encodeURIComponent(name)}`;

/**
 * @param {string} name
 * @returns {Promise<Client | null>}
 */
const find = (name) => hub.ask("GET", path(name))
  .then(({ body, etag }) => ({ ...body, etag }), (error) => (error.status === 404 ? null : Promise.reject(error)));

/** A password that needs no escaping in a URL or a shell. */
const randomPassword = () => randomKey().replace(/[^A-Za-z0-9]/g, "").slice(0, 32);

/**
 * @param {string} name
 * @param {string} password
 */
const showPassword = (name, password) =>
  resultDialog(`Password of ${name}`, secret("Password", password), h("p", null, "Copy the password now. The hub stores only its hash."));

/** @param {() => Promise<void>} refresh */
function add(refresh) {
  const nameInput = textInput({ required: true });
  const rules = editor({ type: "object", properties: ALLOW_RULES, required: Object.keys(ALLOW_RULES) }, {});
  const run = async () => {
    const name = nameInput.value.trim();
    if (name === "") throw new Error("Enter a user name.");
    const taken = new Error(`The MQTT client ${name} already exists.`);
    // A node of release 0.5.0 ignores the condition, and would replace the permissions and the password of an existing client.
    if (await find(name)) throw taken;
    const password = randomPassword();
    await hub.call("PUT", path(name), { ...rules.read(), password }, { "if-none-match": "*" })
      .catch((error) => Promise.reject(error.status === 412 ? taken : error));
    await refresh();
    showPassword(name, password);
  };
  formDialog({ title: "Add an MQTT client", content: [labeled("User name", nameInput), rules.element], action: "Add", run });
}

/**
 * The page `#/mqtt-clients`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function mqttClients(element) {
  const list = h("div");
  const matches = h("div");
  const filter = textInput({ type: "search", placeholder: "Part of a user name", "aria-label": "Filter clients", oninput: showMatches });
  /** @type {string[]} */
  let names = [];
  /** @type {import("./mqtt-sessions.js").Session[]} */
  let sessions = [];

  function showMatches() {
    const text = filter.value.trim().toLowerCase();
    const found = names.filter((name) => name.toLowerCase().includes(text));
    const of = (/** @type {string} */ name) => sessions.filter((session) => session.login === name);
    // Counts from an incomplete list of sessions would be wrong.
    const hasCounts = sessions.length < PAGE_ROWS;
    const table = dataTable("MQTT clients", found.slice(0, CLIENTS_SHOWN), [
      ["User name", (name) => link("mqtt-clients", name)],
      hasCounts && ["Connections", (name) => count(of(name).filter((session) => session.node).length), "num"],
      hasCounts && ["Sessions", (name) => count(of(name).length), "num"],
    ]);
    const shown = found.length > CLIENTS_SHOWN ? `The first ${CLIENTS_SHOWN} of ` : "";
    fill(matches, table, h("div", { class: "list-foot" }, shown + plural(found.length, "client")));
  }

  const loader = loadInto(list, () => Promise.all([hub.call("GET", "hub/mqtt/clients"), sessionsFrom("")]), (answers) => {
    [names, sessions] = answers;
    showMatches();
    return names.length > 0 ? matches : empty("user", "No MQTT clients", "A client is a user name with a password and topic permissions.");
  });
  const addButton = store.session.may.changeMqtt && button([icon("plus", "small"), "Add client"], () => add(loader.refresh));
  append(element, [h("div", { class: "page" }, panel("MQTT clients", [h("div", { class: "list-search" }, filter), addButton], list))]);
  return loader;
}

/**
 * @param {Client} client
 * @param {() => Promise<void>} refresh
 */
function clientActions(client, refresh) {
  const { name } = client;
  /** @type {(method: string, fields?: object) => Promise<void>} Changes the client only if it still is as the page shows it. */
  const write = (method, fields) => hub.call(method, path(name), fields, { "if-match": client.etag }).catch(async (error) => {
    if (error.status !== 412) throw error;
    await refresh();
    throw new Error("The client has changed since you opened it, so nothing was saved. Close this dialog to see the change.", { cause: error });
  });
  const change = (/** @type {object} */ fields) => write("PATCH", fields).then(refresh);
  const edit = () => {
    const names = Object.keys(EDITABLE);
    const fields = editor({ type: "object", properties: EDITABLE, required: names }, Object.fromEntries(names.map((one) => [one, client[one]])));
    const content = [h("p", null, "Saving closes the client's connections."), fields.element];
    formDialog({ title: `Edit ${name}`, content, action: "Save", run: async () => change({ ...EMPTY, ...fields.read() }) });
  };
  const newPassword = () => confirmDialog(`Replace the password of ${name}?`,
    "The current password stops working, and the client's connections are closed.", "Replace password", async () => {
      const password = randomPassword();
      await change({ password });
      showPassword(name, password);
    });
  const enable = () => formDialog({ title: `Enable ${name}?`, content: "The client can connect again.", action: "Enable", run: () => change({ disabled: false }) });
  const disable = () => confirmDialog(`Disable ${name}?`,
    "The client's connections are closed, and it can't connect until you enable it.", "Disable", () => change({ disabled: true }));
  const remove = () => confirmDialog(`Delete the MQTT client ${name}?`,
    "The client's connections are closed, and its sessions and permissions are deleted.", "Delete", async () => {
      await write("DELETE");
      router.go("#/mqtt-clients");
    });
  return [
    button("Edit", edit), button("New password", newPassword),
    client.disabled ? button("Enable", enable) : button("Disable", disable), button("Delete", remove),
  ];
}

/** @param {Client["lastRefusal"]} refusal */
function refusalPanel(refusal) {
  if (!refusal) return panel("Last refusal", null, note("No node has refused this client since it started."));
  const when = h("span", { class: "note" }, `${date(Date.parse(refusal.time))}, node ${refusal.node}`);
  return panel("Last refusal", when, h("div", { class: "pad" }, h("p", { class: "problem" }, capitalized(refusal.reason))));
}

/**
 * @param {Client} client
 * @param {import("./mqtt-sessions.js").Session[]} sessions The first page of all sessions.
 * @param {() => Promise<void>} refresh
 */
function clientDetails(client, sessions, refresh) {
  const own = sessions.filter((session) => session.login === client.name);
  const attributes = Object.entries(client.attributes ?? {}).map(([name, value]) => `${name} = ${JSON.stringify(value)}`);
  const account = facts([
    ["State", client.disabled ? badge("bad", "disabled") : badge("good", "enabled")],
    ["Certificates from a CA", client.byAuthority ? "accepted" : "not accepted"],
    ["OIDC tokens", client.byToken ? "accepted" : "not accepted"],
    ["Certificate thumbprints", codeList(client.thumbprints, "none")],
    ["Attributes", codeList(attributes, "none")],
  ]);
  const permissions = facts([
    ["May publish to", codeList(client.publish, "nothing")], ["May subscribe to", codeList(client.subscribe, "nothing")],
    ["Never publishes to", codeList(client.denyPublish, "no rule")], ["Never receives", codeList(client.denySubscribe, "no rule")],
  ]);
  return [
    panel("Account", store.session.may.changeMqtt && clientActions(client, refresh), h("div", { class: "pad" }, account)),
    panel("Permissions", null, h("div", { class: "pad" }, permissions), note("The client also has the permissions of its groups in the setting `mqtt-groups`.")),
    refusalPanel(client.lastRefusal),
    panel("Sessions", null, own.length > 0 && sessionTable(own, refresh),
      sessions.length >= PAGE_ROWS ? note(`Only the hub's first ${count(PAGE_ROWS)} sessions were searched.`) : own.length === 0 && note("The client has no sessions.")),
  ];
}

/**
 * The page `#/mqtt-clients/NAME`.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function mqttClient(element, [name]) {
  const content = h("div", { class: "stack" });
  const loader = loadInto(content, () => Promise.all([find(name), sessionsFrom("")]), ([client, sessions]) =>
    client ? clientDetails(client, sessions, loader.refresh) : empty("user", "Client not found", "No MQTT client has this user name."));
  const heading = detailHeading("mqtt-clients", name, h("span", { class: "spring" }), button("Refresh", loader.refresh));
  append(element, [h("div", { class: "page" }, heading, content)]);
  return { title: name, leave: loader.leave };
}
