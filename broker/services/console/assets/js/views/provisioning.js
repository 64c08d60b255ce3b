// Device provisioning: the ID scope, refused devices, enrollments and registrations.

import { confirmDialog } from "../dialog.js";
import { append, empty, h, panel } from "../dom.js";
import { count, date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, codeList, dataTable, facts, link, loadInto, note } from "../widgets.js";

/** @typedef {{path: string, title: string, idField: string, command: string}} Kind */

const ROWS_MAX = 200;
const REFUSALS_INTERVAL_MS = 5000;
const ATTESTATIONS = { symmetricKey: "Symmetric key", x509: "X.509", tpm: "TPM" };
const STATUS_COLORS = { enabled: "good", assigned: "good", disabled: "warn", failed: "bad" };
/** @type {Kind[]} */
const KINDS = [
  { path: "enrollmentGroups", title: "Enrollment groups", idField: "enrollmentGroupId", command: "group" },
  { path: "enrollments", title: "Individual enrollments", idField: "registrationId", command: "device" },
];

/** @param {string} status */
const statusBadge = (status) => badge(STATUS_COLORS[status] ?? "", status);

/**
 * How the hub of an enrollment's devices is chosen.
 * @param {any} enrollment
 */
function allocation(enrollment) {
  if (enrollment.allocationPolicy === "custom") return `By webhook ${enrollment.customAllocationDefinition.webhookUrl}`;
  return enrollment.iotHubHostName ?? enrollment.iotHubs?.join(", ") ?? "Any";
}

/**
 * Requests one more row than is shown, which tells whether the list is complete.
 * @param {string} method
 * @param {string} path
 * @returns {Promise<any[]>}
 */
const firstRows = (method, path) => hub.firstRows(method, path, ROWS_MAX + 1);

/**
 * @param {unknown[]} rows
 * @param {string} command
 */
const moreNote = (rows, command) => rows.length > ROWS_MAX && note(`Only ${count(ROWS_MAX)} are shown. \`fleetline enroll ${command}\` prints all.`);

/**
 * The button that disables or enables an enrollment.
 * @param {Kind} kind
 * @param {any} enrollment
 * @param {() => Promise<void>} refresh
 */
function switchButton(kind, enrollment, refresh) {
  const id = enrollment[kind.idField];
  const [action, provisioningStatus, consequence] = enrollment.provisioningStatus === "enabled"
    ? ["Disable", "disabled", "Its devices can no longer register. Devices that have registered can still connect."]
    : ["Enable", "enabled", "Its devices can register again."];
  const change = async () => {
    await hub.call("PUT", `${kind.path}/${encodeURIComponent(id)}`, { ...enrollment, provisioningStatus }, { "if-match": enrollment.etag });
    await refresh();
  };
  return button(action, () => confirmDialog(`${action} ${id}?`, consequence, action, change));
}

/**
 * @param {HTMLElement} element
 * @param {Kind} kind
 */
function loadEnrollments(element, kind) {
  const loader = loadInto(element, () => firstRows("POST", `${kind.path}/query`), (rows) => [
    rows.length === 0 ? note(`There are none. \`fleetline enroll ${kind.command} ID\` creates an enrollment.`) : dataTable(kind.title, rows.slice(0, ROWS_MAX), [
      ["ID", (row) => h("code", null, row[kind.idField]), "wraps"],
      ["Attestation", (row) => ATTESTATIONS[row.attestation.type] ?? row.attestation.type],
      ["Hub", allocation, "only-wide wraps"],
      ["Issuer", (row) => row.certificateAuthorityName || row.credentialPolicyName || "–", "only-wide wraps"],
      ["Status", (row) => statusBadge(row.provisioningStatus)],
      ["Changed", (row) => date(Date.parse(row.lastUpdatedDateTimeUtc)), "only-wide nowrap"],
      store.session.may.changeEnrollments ? ["Actions", (row) => switchButton(kind, row, loader.refresh), "actions"] : false,
    ]),
    moreNote(rows, "list"),
  ]);
  return loader;
}

/** @param {{refusals: {registrationId: string, time: string, reason: string}[], missing: number[]}} answer */
const refusalList = ({ refusals, missing }) => [
  missing.length > 0 && h("p", { class: "problem", role: "alert" }, `The refusals of node ${missing.join(", ")} are missing, because it didn't answer.`),
  refusals.length === 0 ? note("No device was refused since the nodes started.") : dataTable("Refusals", refusals.slice(0, ROWS_MAX), [
    ["Time", (row) => date(Date.parse(row.time)), "nowrap"],
    ["Registration ID", (row) => h("code", null, row.registrationId), "wraps"],
    ["Reason", (row) => row.reason, "wraps"],
  ]),
  moreNote(refusals, "refusals"),
];

/**
 * @param {any[]} rows
 * @param {string} hostName
 */
const registrationList = (rows, hostName) => [
  rows.length === 0 ? empty("devices", "No registrations", "No device has registered yet.") : dataTable("Registrations", rows.slice(0, ROWS_MAX), [
    ["Registration ID", (row) => h("code", null, row.registrationId), "wraps"],
    ["Device", (row) => (row.assignedHub === hostName ? link("devices", row.deviceId) : [row.deviceId, row.assignedHub].filter(Boolean).join(" in ")), "wraps"],
    ["Group", (row) => (row.x509 ?? row.symmetricKey)?.enrollmentGroupId ?? "–", "wraps"],
    ["Status", (row) => statusBadge(row.status)],
    ["Changed", (row) => date(Date.parse(row.lastUpdatedDateTimeUtc)), "only-wide nowrap"],
  ]),
  moreNote(rows, "registrations"),
];

/**
 * The page `#/provisioning`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function provisioning(element) {
  const [summary, refusals, registrations] = [h("div"), h("div"), h("div")];
  const enrollments = KINDS.map(() => h("div"));
  const describe = () => hub.call("GET", "hub/provisioning");
  const loaders = [
    loadInto(summary, describe, ({ hostName, scopes }) => h("div", { class: "pad" }, facts([
      ["Provisioning host", h("code", null, hostName)],
      ["ID scope", codeList(scopes, "The first enrollment generates it.")],
    ]))),
    ...KINDS.map((kind, at) => loadEnrollments(enrollments[at], kind)),
    loadInto(refusals, () => hub.call("GET", "hub/provisioning/refusals"), refusalList, REFUSALS_INTERVAL_MS),
    loadInto(registrations, () => Promise.all([firstRows("GET", "hub/provisioning/registrations"), describe()]), ([rows, { hostName }]) => registrationList(rows, hostName)),
  ];
  append(element, [h("div", { class: "page" },
    panel("Provisioning", button("Refresh", () => loaders.forEach((loader) => loader.refresh())), summary),
    KINDS.map((kind, at) => panel(kind.title, null, enrollments[at])),
    panel("Refusals", null, refusals),
    panel("Registrations", null, registrations))]);
  return { leave: () => loaders.forEach((loader) => loader.leave()) };
}
