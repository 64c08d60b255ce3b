// The health issues of all nodes, each with what to do about it.

import * as api from "../api.js";
import { confirmDialog } from "../dialog.js";
import { append, empty, h, panel } from "../dom.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, capitalized, loadInto, note, plural, withCode } from "../widgets.js";
import { duration, nodeReports } from "./nodes.js";

const REFRESH_MS = 5000;
/** The states of an issue, the worst first. */
const STATES = ["unavailable", "degraded", "notice"];

/**
 * @typedef {object} Issue
 * @property {string} id
 * @property {"unavailable" | "degraded" | "notice"} state
 * @property {string} [subject]
 * @property {number} [node] Absent if the issue concerns the whole hub.
 * @property {string} what
 * @property {string} todo
 * @property {number} lasts_s
 */

/**
 * The issues of all nodes, the worst first. Each node reports the issues of the whole hub, so duplicates are dropped.
 * @param {import("./nodes.js").NodeReport[]} reports
 */
function allIssues(reports) {
  const issues = reports.flatMap((report) => report.findings ?? []);
  const unique = new Map(issues.map((issue) => [JSON.stringify([issue.id, issue.state, issue.subject, issue.node]), issue]));
  return [...unique.values()].sort((one, other) => STATES.indexOf(one.state) - STATES.indexOf(other.state));
}

/**
 * The button that ends the issue of a reader's lost records.
 * @param {Issue} issue
 * @param {() => unknown} onChanged
 */
function acknowledgeButton(issue, onChanged) {
  const consequence = `${capitalized(issue.what)}. This issue ends, and returns with the next loss.`;
  return button("Acknowledge", () => confirmDialog("Acknowledge this loss?", consequence, "Acknowledge", async () => {
    await hub.call("POST", "hub/losses/ack", { reader: issue.subject });
    await onChanged();
  }));
}

/**
 * @param {Issue} issue
 * @param {() => unknown} onChanged
 */
function issueRow(issue, onChanged) {
  const mayAcknowledge = issue.id === "reader-lost-records" && Boolean(store.session.may.changeSettings);
  const about = [issue.node && `node ${issue.node}`, issue.lasts_s > 0 && `for ${duration(issue.lasts_s * 1000)}`].filter(Boolean);
  const kind = issue.state === "notice" ? "" : issue.state === "unavailable" ? "bad" : "warn";
  return h("li", { class: "finding" }, badge(kind, issue.state),
    h("div", null, h("b", null, withCode(capitalized(issue.what))), h("p", { class: "note" }, withCode(capitalized(issue.todo))),
      h("p", { class: "note faint" }, h("code", null, issue.id), about.map((text) => ` · ${text}`)),
      mayAcknowledge && acknowledgeButton(issue, onChanged)));
}

/**
 * The page `#/health`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function health(element) {
  const content = h("div");
  append(element, [h("div", { class: "page narrow" }, panel("Health issues", null, content))]);
  const request = async () => {
    const [reports, status] = await Promise.all([nodeReports(), api.get("status")]);
    const answered = reports.filter((report) => report.findings).map((report) => report.node);
    const silent = status.nodes.map((node) => node.node).filter((node) => !answered.includes(node));
    return { issues: allIssues(reports), answered: answered.length, silent };
  };
  /** @type {ReturnType<typeof loadInto>} */
  const loader = loadInto(content, request, ({ issues, answered, silent }) => [
    issues.length > 0
      ? h("ul", { class: "findings" }, issues.map((issue) => issueRow(issue, loader.refresh)))
      : empty("check", "No health issues", `${plural(answered, "node")} ${answered === 1 ? "reports" : "report"} no problem.`),
    silent.length > 0 && note(`No report from node ${silent.join(", ")}. A node sends no report if it is down or unreachable.`),
  ], REFRESH_MS);
  return loader;
}
