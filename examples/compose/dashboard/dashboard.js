// Shows a card for each device, with the readings that function_app.py sends through SignalR.

/** @typedef {{ device: string, temperature: number, limit: number, alarm: boolean }} Reading */

const { document, signalR } = /** @type {typeof globalThis & { signalR: any }} */ (globalThis);
const READINGS_SHOWN = 60;
const RECONNECT_MS = 2000;

/** @type {Map<string, { card: Element, history: number[] }>} */
const devices = new Map();
const status = document.getElementById('status');
// The library appends /negotiate to the URL.
const connection = new signalR.HubConnectionBuilder().withUrl('/apps/dashboard/api').build();

/** @param {Reading} reading */
function show({ device, temperature, limit, alarm }) {
  if (!devices.has(device)) {
    const card = document.importNode(document.querySelector('template').content.firstElementChild, true);
    card.querySelector('h2').textContent = device;
    document.querySelector('main').append(card);
    devices.set(device, { card, history: [] });
  }
  const { card, history } = devices.get(device);
  if (history.push(temperature) > READINGS_SHOWN) history.shift();
  card.classList.toggle('alarm', alarm);
  card.querySelector('strong').textContent = `${temperature.toFixed(1)} °C`;
  card.querySelector('p').textContent = `${alarm ? 'Above' : 'Within'} the limit of ${limit} °C`;
  draw(card, history, limit);
}

/**
 * @param {Element} card
 * @param {number[]} history
 * @param {number} limit
 */
function draw(card, history, limit) {
  const low = Math.min(limit, ...history) - 1;
  const high = Math.max(limit, ...history) + 1;
  const y = (/** @type {number} */ value) => (100 * (high - value)) / (high - low);
  const points = history.map((value, index) => `${(100 * index) / (READINGS_SHOWN - 1)},${y(value)}`);
  card.querySelector('polyline').setAttribute('points', points.join(' '));
  card.querySelector('path').setAttribute('d', `M0 ${y(limit)}H100`);
}

/** @returns {void} */
function connect() {
  connection.start().then(() => (status.textContent = 'Connected. Readings appear as they arrive.'), reconnect);
}

/** @returns {void} */
function reconnect() {
  status.textContent = 'The hub does not answer. Reconnecting…';
  setTimeout(connect, RECONNECT_MS);
}

connection.on('reading', show);
connection.onclose(reconnect);
connect();
