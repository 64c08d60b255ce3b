// All at a glance: the devices in trouble, map, rates, records, throughput.

import * as api from "../api.js";
import { append, empty, fill, h, icon, panel, segments, setText } from "../dom.js";
import { bytes, bytesParts, count, short, time } from "../format.js";
import { lines, spark } from "../chart.js";
import { worldMap } from "../map.js";
import * as store from "../store.js";
import { plural } from "../widgets.js";
import { troublePanel } from "./trouble.js";

const SPARK_POINTS = 120;
const RECORDS_SHOWN = 40;
const MQTT_REFRESH_MS = 5000;

function tile(name, picture, href, color) {
  const figure = h("span"), unit = h("span", { class: "unit" }), more = h("div", { class: "more" });
  const plot = h("div", { class: "spark", "aria-hidden": "true" });
  const element = h(href ? "a" : "div", { class: "tile", href },
    h("div", { class: "what" }, picture, name), h("div", { class: "value" }, figure, unit), more, color && plot);
  return { element, plot, set: (text, unitText, moreText, kind) => { setText(figure, text); setText(unit, unitText ?? ""); setText(more, moreText ?? ""); more.className = `more ${kind ?? ""}`; } };
}

const tail = (name) => [store.series.time.slice(-SPARK_POINTS), store.series[name].slice(-SPARK_POINTS)];

function tiles() {
  const rates = tile("Messages in", icon("in", "small"), null, "accent");
  const out = tile("Messages out", icon("send", "small"), null, "blue");
  const volume = tile("Bytes in", icon("bytes", "small"), null, "violet");
  const devices = tile("Devices", icon("devices", "small"), "#/devices");
  const mqtt = tile("MQTT connections", icon("link", "small"), store.session.may.mqtt && "#/mqtt-sessions");
  const partitions = tile("Partitions", icon("partitions", "small"), "#/partitions");
  const sparks = [];
  const showRates = () => {
    const now = store.rates;
    rates.set(short(now.in), "/s", peak("in"));
    out.set(short(now.out), now.out === null ? "" : "/s", now.out === null ? "needs the live feed" : peak("out"));
    const [figure, unit] = bytesParts(now.bytesIn);
    volume.set(figure, unit && `${unit}/s`, now.in > 0 && now.bytesIn ? `${bytes(now.bytesIn / now.in)} per message` : "");
    sparks.forEach((line) => line.update());
  };
  const peak = (name) => {
    const highest = Math.max(...store.series[name].slice(-SPARK_POINTS * 5).filter((rate) => rate !== null));
    return Number.isFinite(highest) ? `peak ${short(highest)}/s` : "";
  };
  const showStatus = () => {
    const status = store.status;
    if (!status) return;
    const { registered, connected, disabled, partitionsMissing } = status.devices;
    const more = partitionsMissing > 0 ? "some partitions don't answer" : `of ${count(registered)} registered${disabled > 0 ? `, ${count(disabled)} disabled` : ""}`;
    devices.set(count(connected), "online", more);
    const stream = status.partitions.filter((row) => !row.forTopics);
    const led = stream.filter((row) => row.leader !== null).length;
    const worst = store.troubles().find((trouble) => trouble.isAboutPartitions);
    const lag = status.partitions.reduce((sum, row) => sum + (row.info?.replicationLag ?? 0), 0);
    partitions.set(`${led}`, `of ${stream.length} up`, worst?.text ?? `${plural(status.nodes.length, "node")} up${lag > 0 ? ` · replica lag ${count(lag)}` : ""}`, worst?.kind);
  };
  const showMqtt = async (signal) => {
    const { nodes: reports, unavailable = [] } = await api.get("nodes", signal);
    const total = (name) => reports.reduce((sum, report) => sum + report.mqtt[name], 0);
    mqtt.set(count(total("connections")), "", unavailable.length > 0 ? "some nodes don't answer" : plural(total("subscriptions"), "subscription"));
  };
  const element = h("div", { class: "tiles" }, [rates, out, volume, devices, mqtt, partitions].map((one) => one.element));
  const begin = () => {
    sparks.push(spark(rates.plot, () => tail("in")), spark(out.plot, () => tail("out"), "blue"), spark(volume.plot, () => tail("bytesIn"), "violet"));
    showRates();
    showStatus();
  };
  const off = [store.on("rates", showRates), store.on("status", showStatus)];
  if (store.session.may.status) off.push(api.poll(MQTT_REFRESH_MS, showMqtt));
  return { element, begin, leave: () => { off.forEach((stop) => stop()); sparks.forEach((line) => line.destroy()); } };
}

function throughput() {
  let span = 300;
  const rateNow = h("b"), bytesNow = h("b");
  const legend = h("div", { class: "legend" }, h("span", null, "messages/s ", rateNow), h("span", { class: "second" }, "bytes/s ", bytesNow));
  const box = h("div", { class: "chart-box" });
  const element = panel("Throughput", [legend, segments("Time range", [[60, "1 min"], [300, "5 min"], [900, "15 min"]], span, (chosen) => { span = chosen; chart?.update(); })], box);
  element.classList.add("chart-panel");
  let chart = null, hovered = null;
  const show = () => {
    const { series } = store;
    const at = hovered ?? series.time.length - 1;
    setText(rateNow, short(series.in[at]));
    setText(bytesNow, bytes(series.bytesIn[at]));
  };
  const begin = () => {
    chart = lines(box, {
      lines: [{ color: "c1", scale: "left" }, { color: "c2", scale: "right" }],
      data: () => [store.series.time, store.series.in, store.series.bytesIn],
      span: () => span, left: short, right: bytes,
      onHover: (index) => { hovered = index; show(); },
    });
    show();
  };
  const off = store.on("rates", () => { chart?.update(); show(); });
  return { element, begin, leave: () => { off(); chart?.destroy(); } };
}

function recordRow(record) {
  // What a back end has sent has a key, and no device.
  const link = record.device !== null && { href: `#/devices/${encodeURIComponent(record.device)}` };
  const isTopic = store.status?.partitions.some((row) => row.partition === record.partition && row.forTopics);
  const source = isTopic ? " · MQTT topic" : record.event ? " · event" : record.device === null && " · from a service";
  return h(link ? "a" : "div", { class: "record", ...link },
    h("b", null, record.device ?? (record.key || "no key"), source && h("span", { class: "faint" }, source)), h("span", { class: "place" }, time(record.at)),
    h("code", null, record.text));
}

function recordFeed() {
  const list = h("div", { class: "feed" });
  let paused = false;
  const button = h("button", { type: "button", class: "quiet square", "aria-pressed": "false", title: "Pause", "aria-label": "Pause", onclick: () => {
    paused = !paused;
    button.setAttribute("aria-pressed", paused);
    fill(button, paused ? icon("play", "small") : icon("pause", "small"));
    if (!paused) all();
  } }, icon("pause", "small"));
  const element = panel("Records", [h("span", { class: "note" }, "sample"), button], list);
  element.classList.add("records-panel");
  function all() {
    if (store.records.length === 0) fill(list, empty("overview", "No records yet", "A sample of the incoming messages appears here."));
    else fill(list, store.records.slice(-RECORDS_SHOWN).reverse().map(recordRow));
  }
  // Who points at the list wants to read it.
  const off = store.on("records", (rows) => {
    if (paused || list.matches(":hover, :focus-within")) return;
    if (list.firstElementChild?.classList.contains("empty")) list.replaceChildren();
    list.prepend(...rows.slice(-8).reverse().map(recordRow));
    while (list.childElementCount > RECORDS_SHOWN) list.lastElementChild.remove();
  });
  all();
  return { element, leave: off };
}

/** The view. */
export function overview(element) {
  let map = null;
  const trouble = troublePanel((device) => {
    if (!store.places.has(device)) return false;
    map.select(device);
    mapPanel.scrollIntoView({ block: "nearest" });
    return true;
  });
  // Everything else is about the whole hub.
  if (!store.session.may.status && !store.session.may.live) {
    append(element, [h("div", { class: "page narrow" }, trouble.element)]);
    return trouble;
  }
  const top = tiles(), chart = throughput(), records = recordFeed();
  const mapPanel = h("section", { class: "panel map-panel", "aria-label": "Map" });
  const grid = h("div", { class: "overview" }, trouble.element, top.element, chart.element, records.element);
  append(element, [grid]);
  // Most fleets report no positions. Once the map is there, it stays until the user leaves the page.
  const showMap = () => {
    if (map || store.places.size === 0) return;
    grid.classList.add("with-map");
    trouble.element.after(mapPanel);
    map = worldMap(mapPanel);
  };
  const offPlaces = store.on("places", showMap);
  showMap();
  top.begin();
  chart.begin();
  return { leave: () => { offPlaces(); map?.destroy(); [top, chart, trouble, records].forEach((part) => part.leave()); } };
}
