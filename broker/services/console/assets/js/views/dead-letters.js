// The messages that endpoints have refused: reading, resending and deleting them.

import { formDialog, resultDialog } from "../dialog.js";
import { append, empty, h, panel, problem } from "../dom.js";
import { count, date, preview } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { badge, button, dataTable, detailHeading, facts, link, loadInto, note } from "../widgets.js";
import { REFRESH_MS, endpointPath, missingNodes, routingStatus } from "./endpoints.js";

const SHOWN_MAX = 100;
const LETTERS_REFRESH_MS = 5000;
const CONSEQUENCES = {
  Resend: "A message that the endpoint refuses again stays a dead letter. If a resend is running, this request joins it.",
  Delete: "A deleted dead letter can't be resent.",
};

/** @typedef {Record<string, any>} Letter An item of `GET /routing/endpoints/{name}/dead-letters`. */

const none = () => empty("check", "No dead letters", "A message becomes a dead letter when its endpoint refuses it.");

/**
 * The page `#/dead-letters`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function deadLetters(element) {
  const list = h("div");
  append(element, [h("div", { class: "page" }, panel("Dead letters", null, list))]);
  return loadInto(list, routingStatus, (status) => {
    const affected = status.endpoints.filter((one) => one.deadLetters + one.retrying > 0);
    const table = dataTable("Endpoints with dead letters", affected, [
      ["Endpoint", (one) => link("dead-letters", one.name), "wraps"],
      ["Dead letters", (one) => count(one.deadLetters), "num"],
      ["Waiting for a retry", (one) => count(one.retrying), "num"],
    ]);
    return [affected.length > 0 ? table : none(), missingNodes(status)];
  }, REFRESH_MS);
}

/** @param {Letter} letter */
function payload({ message }) {
  if (!message) return h("span", { class: "faint" }, "not kept");
  return h("code", null, preview(message.bodyText ?? message.bodyBase64 ?? message.body ?? message));
}

/** @param {Letter} letter */
function show(letter) {
  resultDialog(`Dead letter ${letter.id}`,
    facts([
      ["Route", letter.route],
      ["Sender", letter.key],
      ["Enqueued", date(Date.parse(letter.enqueuedTime))],
      ["Attempts", count(letter.attempts)],
      ["Reason", letter.reason],
    ]),
    letter.message ? h("p", null, h("code", null, JSON.stringify(letter.message))) : note("The message isn't shown. You lack the permission, or an earlier release didn't store it."));
}

/** @typedef {{total: number, delivered: number, refused: number, waiting: number}} Resend */

/** @param {Resend | null} resend */
function resendProgress(resend) {
  if (!resend || resend.total === 0) return null;
  const state = resend.waiting > 0 ? `Resending, ${count(resend.waiting)} to go` : "The latest resend has ended";
  return h("div", { role: "status" }, note(`${state}: ${count(resend.delivered)} of ${count(resend.total)} delivered, ${count(resend.refused)} refused again.`));
}

/**
 * The page `#/dead-letters/ENDPOINT`.
 * @param {HTMLElement} element
 * @param {string[]} parameters
 * @returns {import("../widgets.js").View}
 */
export function deadLettersOf(element, [name]) {
  const path = `${endpointPath(name)}/dead-letters`;
  const mayChange = Boolean(store.session.may.changeRoutes);
  /** @type {Resend | null} */
  let resend = null;
  // The hub reads all dead letters to report the progress, so the page asks only while that can change.
  let isProgressDue = true;
  const read = async () => {
    const page = await hub.call("GET", `${path}?top=${SHOWN_MAX}`);
    if (isProgressDue || resend?.waiting || page.items.some((/** @type {Letter} */ one) => one.nextAttemptTime)) {
      resend = (await hub.call("GET", `hub/${endpointPath(name)}/resend`)).resend;
      isProgressDue = false;
    }
    return { ...page, resend };
  };
  /**
   * @param {"Resend" | "Delete"} action
   * @param {string} [id] Without an ID, the action applies to all dead letters.
   */
  const ask = (action, id) => formDialog({
    title: `${action} ${id ? `the dead letter ${id}` : `all dead letters of ${name}`}?`,
    content: h("p", null, CONSEQUENCES[action]),
    action,
    isDestructive: action === "Delete",
    run: () => hub.call("POST", `${path}/${action.toLowerCase()}`, id ? { ids: [id] } : { all: true }).then(() => {
      isProgressDue = true;
      return loader.refresh();
    }),
  });
  // The hub names the number of dead letters, and asks.
  const deleteAll = () => hub.call("POST", `${path}/delete`, { all: true }).then(() => {
    isProgressDue = true;
    return loader.refresh();
  }, (error) => error.status !== 409 && resultDialog("The request failed", problem(error)));
  const letters = (/** @type {{items: Letter[], next: string | null}} */ page) => (page.items.length === 0 ? none() : [
    dataTable("Dead letters", page.items, [
      ["ID", (one) => button(one.id, () => show(one), "quiet"), "nowrap"],
      ["Sender", (one) => one.key, "only-wide wraps"],
      ["Payload", payload, "payload"],
      ["Reason", (one) => [one.reason, one.nextAttemptTime && [" ", badge("warn", `next attempt ${date(Date.parse(one.nextAttemptTime))}`)]], "wraps"],
      mayChange && ["Actions", (one) => [button("Resend", () => ask("Resend", one.id), "quiet"), button("Delete", () => ask("Delete", one.id), "quiet")], "actions"],
    ]),
    page.next && note(`At most ${SHOWN_MAX} dead letters are shown. \`fleetline dead-letter list\` prints more.`),
  ]);
  const list = h("div");
  /** @type {ReturnType<typeof loadInto>} */
  const loader = loadInto(list, read, (page) => [resendProgress(page.resend), letters(page)], LETTERS_REFRESH_MS);
  const tools = mayChange && [button("Resend all", () => ask("Resend")), button("Delete all", deleteAll, "danger")];
  append(element, [h("div", { class: "page" }, detailHeading("dead-letters", name), panel("Dead letters", tools, list))]);
  return { title: name, leave: loader.leave };
}
