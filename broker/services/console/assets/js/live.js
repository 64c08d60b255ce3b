// The live link: the public SignalR client on the realtime hub `console`, and polling where there is none.

import * as api from "./api.js";
import * as hub from "./hub.js";
import * as session from "./session.js";
import * as store from "./store.js";

const HEARTBEAT_MS = 5000;
const STATUS_MS = 5000;
const STATUS_POLLING_MS = 2000;
const ALARMS_MS = 5000;
const RETRY_MS = [0, 500, 1000, 2000, 4000, 8000];

let connection = null;
let stopStatus = () => {};

/** Starts. It runs for as long as the page. */
export function start() {
  follow(HEARTBEAT_MS, "heartbeat", takeHeartbeat);
  followStatus(STATUS_MS);
  if (store.session.may.live) connect(0);
  else poll();
  setInterval(store.forgetPlaces, 30_000);
  if (store.session.may.telemetry) api.poll(ALARMS_MS, loadAlarms);
}

/** The page may hold data that changed permissions no longer cover. */
function takeHeartbeat({ now, permissions }) {
  store.setTime(now);
  if (JSON.stringify(permissions) !== JSON.stringify(store.session.permissions)) session.restart();
}

async function loadAlarms() {
  store.takeAlarms(await hub.call("GET", "hub/alarms?state=active&acknowledged=false&limit=20"));
}

/** Polls a path until the returned function is called. Without a live feed, the answers also show whether the node is reachable. */
const follow = (ms, path, take) => api.poll(ms, async (signal) => {
  try {
    take(await api.get(path, signal));
    if (store.link === "lost" && !connection) store.setLink("polling");
  } catch (error) {
    if (error.status === 0 && !connection) store.setLink("lost");
    throw error;
  }
});

function followStatus(ms) {
  stopStatus();
  if (store.session.may.status) stopStatus = follow(ms, "status", store.setStatus);
}

/** Without a realtime tier, or the right to watch, the status is asked more often. */
function poll() {
  store.setLink("polling");
  followStatus(STATUS_POLLING_MS);
}

const wait = (ms) => new Promise((done) => setTimeout(done, ms));
const retryAfter = (round) => RETRY_MS[Math.min(round, RETRY_MS.length - 1)] + Math.random() * 300;

async function connect(round) {
  while (true) {
    await wait(round === 0 ? 0 : retryAfter(round));
    try {
      await open();
      store.setLink("live");
      loadPlaces();
      return;
    } catch (error) {
      connection = null;
      if (error.status === 401) return;
      if (error.status === 403 || error.status === 404) return poll();
      store.setLink(round === 0 ? "connecting" : "lost");
      round += 1;
    }
  }
}

async function open() {
  const { HubConnectionBuilder, LogLevel } = globalThis.signalR;
  const first = await api.post("negotiate");
  const tokens = [first.accessToken];
  connection = new HubConnectionBuilder()
    // The path starts at the hub's root, which a proxy may have put below a prefix.
    .withUrl(new URL(first.url.replace(/^\/(?!\/)/, "../"), location.href).href, {
      // A token may be over when the link breaks: each new one asks again.
      accessTokenFactory: async () => tokens.pop() ?? (await api.post("negotiate")).accessToken,
      withCredentials: false,
    })
    .withAutomaticReconnect({ nextRetryDelayInMilliseconds: (context) => retryAfter(context.previousRetryCount) })
    .configureLogging(LogLevel.None)
    .build();
  connection.on("tick", store.takeTick);
  connection.on("positions", (message) => store.takePositions(message.rows));
  connection.on("records", (message) => store.takeRecords(message.rows));
  connection.on("alarm", store.takeNotice);
  connection.onreconnecting(() => store.setLink("lost"));
  connection.onreconnected(() => store.setLink("live"));
  connection.onclose(() => {
    connection = null;
    store.setLink("lost");
    connect(1);
  });
  await connection.start();
}

/** Where devices were last: a page that opens later isn't empty. */
async function loadPlaces() {
  try {
    store.takePositions((await api.get("positions")).rows);
  } catch (error) {
    console.warn(error.message);
  }
}
