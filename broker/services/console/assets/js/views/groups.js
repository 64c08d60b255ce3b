// Consumer groups: their lag, members and offsets, and the reset of offsets.

import * as api from "../api.js";
import { confirmDialog, formDialog } from "../dialog.js";
import { append, empty, h, panel } from "../dom.js";
import { count, duration } from "../format.js";
import * as hub from "../hub.js";
import * as router from "../router.js";
import * as store from "../store.js";
import { badge, button, dataTable, detailHeading, facts, labeled, link, loadInto, note, select, textInput } from "../widgets.js";

const REFRESH_MS = 3000;
const KAFKA_REFRESH_MS = 10_000;

/**
 * @typedef {object} Group
 * @property {string} group
 * @property {boolean} [internal] The group belongs to a function or another service of the hub.
 * @property {number | null} [lag] Null if a partition didn't answer.
 * @property {number | null} [lagAgeMs] How long the oldest unread record has waited.
 * @property {{partition: number, next: number | null, end: number, lag: number}[]} [partitions]
 * @property {{members: {name: string, partitions: number[]}[]} | null} [state]
 */

/** @param {Group} group */
const members = (group) => group.state?.members ?? [];

/** @param {Group} group */
function stateBadge(group) {
  if (!group.partitions) return "–";
  if (members(group).length > 0) return badge("good", "active");
  return badge("", group.internal ? "internal" : "no members");
}

/**
 * One row for each topic of each Kafka group.
 * @param {{groups: Record<string, any>[], more: boolean}} answer The response to `GET /hub/kafka-groups`.
 */
function kafkaGroups(answer) {
  if (answer.groups.length === 0) return note("No Kafka client has used a consumer group.");
  const rows = answer.groups.flatMap((group) => {
    /** @type {Map<string, number | null>} */
    const lags = new Map();
    for (const { topic, lag } of group.partitions) {
      const sum = lags.has(topic) ? lags.get(topic) : 0;
      lags.set(topic, sum === null || lag === null ? null : sum + lag);
    }
    if (lags.size === 0) lags.set("–", null);
    return [...lags].map(([topic, lag]) => ({ name: group.group, state: group.state, members: group.members.length, topic, lag }));
  });
  const table = dataTable("Kafka groups", rows, [
    ["Group", (row) => h("b", null, row.name)],
    ["Topic", (row) => row.topic],
    ["State", (row) => badge(row.state === "Stable" ? "good" : "", row.state)],
    ["Members", (row) => count(row.members), "num only-wide"],
    ["Lag (records)", (row) => count(row.lag), "num"],
  ]);
  return [table, answer.more && note("The list has only the most recently used groups.")];
}

/** @param {{missingPartitions?: number[]}} answer */
const gapNotice = ({ missingPartitions = [] }) =>
  missingPartitions.length > 0 && note(`Groups and offsets may be missing: no answer from partition ${missingPartitions.join(", ")}.`);

/**
 * The page `#/groups`.
 * @param {HTMLElement} element
 * @returns {import("../widgets.js").View}
 */
export function groups(element) {
  const list = h("div");
  const remark = note("Event Hubs consumers store their checkpoints themselves, so their groups aren't listed here.");
  const kafkaList = store.session.may.live && h("div");
  append(element, [h("div", { class: "page" }, panel("Consumer groups", null, list, remark), kafkaList && panel("Kafka groups", null, kafkaList))]);
  const kafka = kafkaList ? loadInto(kafkaList, () => hub.call("GET", "hub/kafka-groups"), kafkaGroups, KAFKA_REFRESH_MS) : null;
  const own = loadInto(list, () => api.get("groups"), (answer) => {
    if (answer.names.length === 0) return gapNotice(answer) || empty("group", "No consumer groups", "A group appears here when a consumer or a function reads with it.");
    /** @type {Group[]} */
    const all = answer.names.map((/** @type {string} */ name) => answer.groups.find((/** @type {Group} */ one) => one.group === name) ?? { group: name });
    const table = dataTable("Consumer groups", all, [
      ["Group", (group) => link("groups", group.group)],
      ["State", stateBadge],
      ["Members", (group) => count(group.partitions && members(group).length), "num only-wide"],
      ["Partitions", (group) => count(group.partitions?.length), "num only-wide"],
      ["Lag (records)", (group) => count(group.lag), "num"],
    ]);
    return [table, gapNotice(answer), answer.more && note("The list doesn't show the lag of all groups. Open a group to see its lag.")];
  }, REFRESH_MS);
  return {
    leave() {
      own.leave();
      kafka?.leave();
    },
  };
}

/**
 * @param {string} name
 * @param {() => Promise<void>} refresh
 */
function resetOffsets(name, refresh) {
  const numbers = (store.status?.partitions ?? []).filter((row) => !row.forTopics).map((row) => String(row.partition));
  const partition = select([["", "All partitions"], ...numbers.map((number) => [number, `Partition ${number}`])]);
  const target = select([["earliest", "The oldest record"], ["latest", "The end of the stream"], ["time", "A time"], ["offset", "An offset"]]);
  const inputs = { time: h("input", { type: "datetime-local", step: 1 }), offset: textInput({ type: "number", min: 0 }) };
  const fields = { time: labeled("Time", inputs.time, "In your time zone."), offset: labeled("Offset", inputs.offset, "The next record to read.") };
  const showTarget = () => {
    for (const kind of ["time", "offset"]) {
      fields[kind].hidden = target.value !== kind;
      inputs[kind].required = target.value === kind;
    }
  };
  target.addEventListener("change", showTarget);
  showTarget();
  const run = async () => {
    const targets = { time: { time: new Date(inputs.time.value).getTime() }, offset: { offset: Number(inputs.offset.value) } };
    const body = { to: targets[target.value] ?? target.value, partition: partition.value === "" ? undefined : Number(partition.value) };
    await api.patch(`groups/${encodeURIComponent(name)}/offsets`, body);
    await refresh();
  };
  const warning = h("p", null, "The current offsets are lost. Consumers will process records again if you move back, and skip records if you move forward.");
  const content = [warning, labeled("Move to", target), fields.time, fields.offset, labeled("Partitions", partition)];
  formDialog({ title: `Reset the offsets of ${name}?`, content, action: "Reset offsets", run, isDestructive: true });
}

/** @param {string} name */
function deleteGroup(name) {
  const consequence = "The group's offsets in all partitions are deleted. A consumer that uses this name again starts at its own default position.";
  confirmDialog(`Delete the consumer group ${name}?`, consequence, "Delete", async () => {
    await api.remove(`groups/${encodeURIComponent(name)}`);
    router.go("#/groups");
  });
}

/**
 * @param {Group} group
 * @param {() => Promise<void>} refresh
 */
function groupDetails(group, refresh) {
  const isActive = members(group).length > 0;
  const mayChange = store.session.may.changeGroups && !group.internal;
  const buttons = [button("Reset offsets", () => resetOffsets(group.group, refresh)), button("Delete", () => deleteGroup(group.group))];
  for (const one of buttons) one.disabled = isActive;
  const age = typeof group.lagAgeMs === "number" ? duration(Math.floor(group.lagAgeMs / 1000), 2) : "–";
  const summary = facts([["State", stateBadge(group)], ["Members", members(group).length], ["Lag (records)", count(group.lag)], ["Lag (age)", age]]);
  const owner = (/** @type {number} */ partition) => members(group).find((member) => member.partitions.includes(partition))?.name ?? "–";
  return [
    panel("Summary", mayChange && buttons, h("div", { class: "pad" }, summary),
      mayChange && isActive && note("Stop all consumers of this group before you reset or delete it."),
      group.internal && note("The hub manages this group, so you can't reset or delete it.")),
    panel("Offsets", null, dataTable("Offsets", group.partitions, [
      ["Partition", (row) => h("b", null, row.partition)],
      ["Member", (row) => owner(row.partition), "only-wide"],
      ["Offset", (row) => count(row.next), "num"],
      ["End", (row) => count(row.end), "num"],
      ["Lag", (row) => count(row.lag), "num"],
    ])),
  ];
}

/**
 * The page `#/groups/NAME`.
 * @param {HTMLElement} element
 * @param {string[]} parts
 * @returns {import("../widgets.js").View}
 */
export function group(element, [name]) {
  const content = h("div", { class: "stack" });
  append(element, [h("div", { class: "page" }, detailHeading("groups", name), content)]);
  const loader = loadInto(content, () => api.get(`groups?group=${encodeURIComponent(name)}`), (answer) => {
    const [found] = answer.groups;
    if (found) return [gapNotice(answer), groupDetails(found, loader.refresh)];
    return gapNotice(answer) || empty("group", "Group not found", "No consumer group with this name has an offset.");
  }, REFRESH_MS);
  return { title: name, leave: loader.leave };
}
