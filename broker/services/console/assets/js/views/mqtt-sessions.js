// The sessions of standard MQTT clients: connected and offline, with their subscriptions.

import { confirmDialog } from "../dialog.js";
import { append, empty, fill, h, panel } from "../dom.js";
import { ago, count, date } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { badge, button, codeList, dataTable, detailHeading, facts, link, loadInto, note, plural, textInput } from "../widgets.js";

/** The rows in a full answer of the hub. */
export const PAGE_ROWS = 1000;
/** The subscriptions that a row of the list shows. */
const FILTERS_SHOWN = 3;

/**
 * @typedef {object} Session
 * @property {string} client The client ID.
 * @property {string} login The user name.
 * @property {number | null} node Null while the client is offline.
 * @property {number | null} endedMs
 * @property {number} behind
 * @property {boolean} [behindIncomplete] More messages may wait.
 * @property {boolean} [lostMessages]
 * @property {string[]} subscriptions
 * @property {string[]} [suspended] The filters that its login has no permission for.
 * @property {number | null} [subscriptionCount]
 * @property {string[] | null} [contestedBy] The addresses of clients that keep taking over this client ID.
 */

/**
 * A page of sessions, sorted by client ID.
 * @param {string} from The first client ID.
 * @returns {Promise<Session[]>}
 */
export const sessionsFrom = (from) => hub.call("GET", `hub/mqtt/sessions?from=${encodeURIComponent(from)}`);

/** @param {Session} session */
const path = (session) => `hub/mqtt/sessions/${encodeURIComponent(session.client)}`;

/** @param {Session} session */
const stateBadge = (session) => (session.node ? badge("good", "connected") : badge("", "offline"));

/** @param {Session} session */
const backlog = (session) => `${count(session.behind)}${session.behindIncomplete ? "+" : ""}${session.lostMessages ? ", some lost" : ""}`;

/** @param {Session} session */
const subscriptionCount = (session) => session.subscriptionCount ?? session.subscriptions.length;

/** @param {Session} session */
const offlineSince = (session) => h("span", { title: date(session.endedMs) }, `left ${ago(session.endedMs, Date.now() + store.skew)}`);

/** @param {Session} session */
const duplicateWarning = (session) =>
  session.contestedBy && h("p", { class: "problem" }, `Duplicate client ID, used from ${session.contestedBy.join(" and ")}. Give each client its own ID.`);

/**
 * @param {Session} session
 * @param {() => unknown} refresh
 * @param {string} [style]
 */
function sessionActions(session, refresh, style = "") {
  if (!store.session.may.changeMqtt) return null;
  const disconnect = () => confirmDialog(`Disconnect ${session.client}?`,
    "The connection is closed. A persistent session stays, and the client can connect again.", "Disconnect",
    () => hub.call("POST", `${path(session)}/disconnect`).then(refresh));
  const remove = () => confirmDialog(`Delete the session of ${session.client}?`,
    "The client is disconnected, and its subscriptions and queued messages are deleted.", "Delete session",
    () => hub.call("DELETE", path(session)).then(refresh));
  return [Boolean(session.node) && button("Disconnect", disconnect, style), button("Delete session", remove, style)];
}

/** @param {Session} session */
function firstFilters(session) {
  const more = subscriptionCount(session) - FILTERS_SHOWN;
  return [codeList(session.subscriptions.slice(0, FILTERS_SHOWN), "none"), more > 0 && h("span", { class: "faint" }, ` and ${count(more)} more`)];
}

/**
 * @param {Session[]} sessions
 * @param {() => unknown} refresh
 */
export const sessionTable = (sessions, refresh) =>
  dataTable("Sessions", sessions, [
    ["Client ID", (session) => [link("mqtt-sessions", session.client), session.contestedBy && [" ", badge("bad", "duplicate ID")]]],
    ["User name", (session) => (session.login ? link("mqtt-clients", session.login) : "–"), "only-wide"],
    ["State", (session) => [stateBadge(session), " ", h("span", { class: "note only-wide" }, session.node ? `node ${session.node}` : offlineSince(session))], "nowrap"],
    ["Subscriptions", firstFilters, "only-wide"],
    ["Backlog", backlog, "num"],
    ["Actions", (session) => sessionActions(session, refresh, "quiet"), "actions only-wide"],
  ]);

/** The slow clients, and why some are missing. */
async function slowClients() {
  const { body, headers } = await hub.ask("GET", "hub/mqtt/slow");
  return { rows: body, gap: headers.get("x-fleetline-incomplete") };
}

/** @param {{rows: {client: string, node: number, waiting: number, behind: number, dropped: number}[], gap: string | null}} answer */
function slowTable({ rows, gap }) {
  const notice = gap !== null && note(`The list is incomplete: ${gap}.`);
  if (rows.length === 0) return notice || note("All connected clients keep up with their messages.");
  return [dataTable("Slow clients", rows, [
    ["Client ID", (row) => link("mqtt-sessions", row.client)],
    ["Node", (row) => row.node, "only-wide"],
    ["Queued", (row) => count(row.waiting), "num"],
    ["Backlog", (row) => count(row.behind), "num"],
    ["Dropped (QoS 0)", (row) => count(row.dropped), "num"],
  ]), notice];
}

/**
 * The page `#/mqtt-sessions?from=CLIENT_ID`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function mqttSessions(element) {
  const from = router.parameter("from");
  const list = h("div");
  const matches = h("div");
  const slow = h("div");
  const filter = textInput({ type: "search", placeholder: "Client ID, user name or topic filter", "aria-label": "Filter sessions", oninput: showMatches });
  const refresh = () => Promise.all([sessionLoader.refresh(), slowLoader.refresh()]);
  /** @type {Session[]} */
  let loaded = [];

  function showMatches() {
    const text = filter.value.trim().toLowerCase();
    const found = loaded.filter((one) => [one.client, one.login, ...one.subscriptions].some((value) => value.toLowerCase().includes(text)));
    const isFull = loaded.length >= PAGE_ROWS;
    const next = isFull && h("a", { class: "button", href: `#/mqtt-sessions?from=${encodeURIComponent(loaded.at(-1).client)}` }, "Next page");
    const total = `${text ? `${count(found.length)} of ` : ""}${plural(loaded.length, "session")}${isFull || from ? " on this page" : ""}`;
    fill(matches, sessionTable(found, refresh), h("div", { class: "list-foot" }, total, h("span", { class: "spring" }), next));
  }

  const tools = [h("div", { class: "list-search" }, filter), button("Refresh", refresh)];
  append(element, [h("div", { class: "page" }, panel("Sessions", tools, list), panel("Slow clients", null, slow))]);
  const sessionLoader = loadInto(list, () => sessionsFrom(from), (sessions) => {
    loaded = sessions;
    showMatches();
    return sessions.length > 0 ? matches : empty("link", "No sessions", "No standard MQTT client is connected or has a persistent session.");
  });
  const slowLoader = loadInto(slow, slowClients, slowTable);
  return { leave: () => [sessionLoader, slowLoader].forEach((loader) => loader.leave()) };
}

/**
 * @param {Session} session
 * @param {() => unknown} refresh
 */
function sessionDetails(session, refresh) {
  const summary = facts([
    ["State", stateBadge(session)],
    session.node ? ["Node", session.node] : ["Offline since", date(session.endedMs)],
    ["User name", session.login ? link("mqtt-clients", session.login) : "anonymous"],
    ["Backlog", backlog(session)],
  ]);
  const isCut = subscriptionCount(session) > session.subscriptions.length;
  const filters = dataTable("Subscriptions", session.subscriptions, [
    ["Topic filter", (filter) => h("code", null, filter)],
    ["State", (filter) => (session.suspended?.includes(filter) ? badge("", "suspended: no permission") : badge("good", "active"))],
  ]);
  return [
    panel("Session", sessionActions(session, refresh), h("div", { class: "pad stack" }, duplicateWarning(session), summary),
      note("The backlog counts the QoS 1 and 2 messages that wait for the session or for its shared subscriptions.")),
    panel("Subscriptions", h("span", { class: "note" }, count(subscriptionCount(session))),
      session.subscriptions.length > 0 ? filters : note("The session has no subscriptions."),
      isCut && note(`The first ${count(session.subscriptions.length)} subscriptions are shown.`)),
  ];
}

/**
 * The page `#/mqtt-sessions/CLIENT_ID`.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function mqttSession(element, [client]) {
  const content = h("div", { class: "stack" });
  const find = async () => (await sessionsFrom(client)).find((session) => session.client === client) ?? null;
  const loader = loadInto(content, find, (session) =>
    session ? sessionDetails(session, loader.refresh) : empty("link", "No session", "This client ID isn't connected and has no persistent session."));
  const heading = detailHeading("mqtt-sessions", client, h("span", { class: "spring" }), button("Refresh", loader.refresh));
  append(element, [h("div", { class: "page" }, heading, content)]);
  return { title: client, leave: loader.leave };
}
