// The audit log of all nodes. The hub filters it, and returns it in pages from the newest entry back.

import { append, empty, fill, h, icon, panel, problem, setText } from "../dom.js";
import { count, date } from "../format.js";
import * as hub from "../hub.js";
import * as store from "../store.js";
import { table } from "../table.js";
import { badge, button, capitalized, labeled, note, select, textInput } from "../widgets.js";

const PAGE_ENTRIES = 200;
/** An entry with more details is collapsed. */
const OPEN_DETAILS_MAX = 8;
const HOUR_MS = 3_600_000;
const OUTCOME_COLORS = { done: "good", refused: "bad", failed: "warn", unknown: "warn", begun: "" };
const COLUMNS = [["Time", "nowrap"], ["Caller", "wraps"], ["Action", "nowrap"], ["Object", "wraps audit-object"], ["Outcome"], ["Address", "only-wide note"], ["Node", "only-wide num"]];

/** @typedef {{time: string, caller: string, address: string, action: string, object: string, outcome: string, node?: number, details?: string[]}} Entry */
/** @typedef {{entries: Entry[], missing: number[], replicaError?: string, next?: string}} Page */

/** @param {string[]} details */
function detailList(details = []) {
  const list = details.length > 0 && h("ul", { class: "audit-details" }, details.map((text) => h("li", null, text)));
  return details.length > OPEN_DETAILS_MAX ? h("details", null, h("summary", null, `${count(details.length)} details`), list) : list;
}

/** @param {Entry} entry */
function row(entry) {
  const object = [h("code", null, entry.object), detailList(entry.details)];
  const outcome = badge(OUTCOME_COLORS[entry.outcome] ?? "", entry.outcome);
  const cells = [date(Date.parse(entry.time)), entry.caller, entry.action, object, outcome, entry.address, entry.node];
  return h("tr", null, cells.map((cell, index) => h("td", { class: COLUMNS[index][1] }, cell)));
}

/**
 * What a page lacks.
 * @param {Page} page
 * @returns {string[]}
 */
const gaps = ({ missing, replicaError }) => [
  ...missing.map((node) => `The entries of node ${node} are missing unless they were replicated, because it didn't answer.`),
  replicaError && `The replicated entries of lost and former nodes can't be read: ${replicaError}`,
].filter(Boolean);

/**
 * @param {() => void} search
 * @returns {{element: HTMLElement, read: () => Record<string, string | number | undefined>}} `read` gives the query's parameters.
 */
function filterForm(search) {
  const caller = textInput({ placeholder: "A policy, user or address" });
  const action = textInput({ placeholder: "For example: change setting" });
  const object = textInput({ placeholder: "Also in the details" });
  const outcome = select([["", "Any outcome"], ...Object.keys(OUTCOME_COLORS).map((name) => /** @type {[string, string]} */ ([name, capitalized(name)]))]);
  const period = select([["1", "Last hour"], ["24", "Last 24 hours"], ["168", "Last 7 days"], ["720", "Last 30 days"], ["all", "Whole log"], ["range", "From and until"]], "24");
  const [from, until] = ["From", "Until"].map(() => h("input", { type: "datetime-local", step: 1 }));
  const range = [labeled("From", from), labeled("Until", until)];
  const showRange = () => range.forEach((field) => { field.hidden = period.value !== "range"; });

  function times() {
    if (period.value === "all") return {};
    if (period.value !== "range") return { since: Math.floor(Date.now() + store.skew - Number(period.value) * HOUR_MS) };
    const time = (/** @type {HTMLInputElement} */ input, /** @type {number} */ moreMs) => (input.value ? Math.max(0, new Date(input.value).getTime() + moreMs) : undefined);
    // The whole last second is included.
    const chosen = { since: time(from, 0), until: time(until, 999) };
    if (chosen.since > chosen.until) throw new Error("The range ends before it starts.");
    return chosen;
  }

  function read() {
    const texts = Object.entries({ caller, action, object, outcome }).map(([name, input]) => [name, input.value.trim() || undefined]);
    return { ...Object.fromEntries(texts), ...times() };
  }

  showRange();
  period.addEventListener("change", showRange);
  for (const choice of [period, outcome]) choice.addEventListener("change", search);
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    search();
  };
  const element = h("form", { class: "filters audit-filters", role: "search", "aria-label": "Audit log", onsubmit },
    labeled("Caller", caller), labeled("Action", action), labeled("Object", object), labeled("Outcome", outcome), labeled("Period", period), range,
    h("button", { type: "submit" }, icon("search", "small"), "Search"));
  return { element, read };
}

/**
 * The page `#/audit`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function audit(element) {
  const form = filterForm(restart);
  const entries = table("Audit log", COLUMNS);
  const [errors, list, total] = [h("div"), h("div"), h("span", { role: "status" })];
  const older = button("Load older entries", () => load());
  const hint = note("A filter matches whole words in any case. End it with `*` to match the start of a word.");
  append(element, [h("div", { class: "page" }, panel("Audit log", button("Refresh", restart), form.element, errors, list,
    h("div", { class: "list-foot" }, total, h("span", { class: "spring" }), older), hint))]);
  /** @type {{query?: ReturnType<typeof form.read>, before?: string, gaps: Set<string>} | null} All pages of a search have the same query. */
  let current = null;

  function restart() {
    current = { gaps: new Set() };
    [errors, list, entries.body].forEach((part) => fill(part));
    older.hidden = true;
    load();
  }

  async function load() {
    const search = current;
    older.disabled = true;
    setText(total, "Searching…");
    try {
      search.query ??= form.read();
      const page = await hub.call("GET", hub.withQuery("hub/audit", { ...search.query, limit: PAGE_ENTRIES, before: search.before }));
      if (search !== current) return;
      show(page);
    } catch (error) {
      if (search !== current) return;
      fill(total, problem(error));
    }
    older.disabled = false;
  }

  /** @param {Page} page */
  function show(page) {
    current.before = page.next;
    gaps(page).forEach((text) => current.gaps.add(text));
    fill(errors, [...current.gaps].map(problem));
    entries.body.append(...page.entries.map(row).reverse());
    const shown = entries.body.childElementCount;
    if (shown > 0 && !entries.element.isConnected) fill(list, entries.element);
    if (shown === 0 && !page.next) fill(list, empty("list", "No entries", "No entry of this period matches the filters."));
    setText(total, `${count(shown)} ${shown === 1 ? "entry" : "entries"}${page.next ? " so far" : ""}`);
    older.hidden = !page.next;
  }

  restart();
  return { leave: () => { current = null; } };
}
