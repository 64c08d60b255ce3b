// Which view is shown: `#/devices/plane-7`.

let current = null;
let routes = [];
let target = null;
let onShown = () => {};

/** The path of an address, decoded: `["devices", "plane-7"]`; null when it is no place of the console. */
export function path() {
  if (!location.hash.startsWith("#/")) return location.hash === "" ? [] : null;
  return location.hash.slice(2).split("?")[0].split("/").filter(Boolean).map((part) => {
    try {
      return decodeURIComponent(part);
    } catch {
      return part;
    }
  });
}

/** The parameters of the address. */
export const query = () => new URLSearchParams(location.hash.split("?")[1] ?? "");

/** A parameter of the address: `q` of `#/devices?q=plane`. */
export const parameter = (name) => query().get(name) ?? "";

/** All values of a parameter that can be repeated. */
export const parameters = (name) => query().getAll(name);

/** Changes parameters of the address, and keeps the view. A list repeats its parameter, and undefined removes it. */
export function setParameters(changes) {
  const changed = query();
  for (const [name, values] of Object.entries(changes)) {
    changed.delete(name);
    for (const value of [values ?? []].flat()) changed.append(name, value);
  }
  history.replaceState(null, "", [location.hash.split("?")[0], String(changed)].filter(Boolean).join("?"));
}

/** Goes somewhere. */
export const go = (hash) => { location.hash = hash; };

function show() {
  const parts = path();
  if (parts === null) return;
  const route = routes.find((one) => one.name === parts[0] && (one.deep ?? false) === parts.length > 1) ?? routes[0];
  current?.leave?.();
  target.replaceChildren();
  target.scrollTop = 0;
  current = route.view(target, parts.slice(1)) ?? {};
  document.title = `${current.title ?? route.title} · Fleetline`;
  onShown(route);
}

/** Shows views in `element`. A view is `(element, parts) → {title?, leave?}`. */
export function start(element, list, shown) {
  target = element;
  routes = list;
  onShown = shown;
  addEventListener("hashchange", show);
  show();
}
