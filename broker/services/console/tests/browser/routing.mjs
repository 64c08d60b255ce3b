// The mock node's answers for the pages Routes, Endpoints, Dead letters and Named streams.

/** The state behind these answers. Changes of the setting `routing` go to `AdminApi`. */
export class RoutingApi {
  /** @param {import("./admin-api.mjs").AdminApi} admin */
  constructor(admin) {
    this.admin = admin;
    this.matched = 41;
    this.letters = ["0-7-0", "2-9-0"].map((id) => ({ id, route: "hot", key: "pump-3", attempts: 1, reason: "400 <b>no</b>", message: { body: { temp: 99 } } }));
    /** @type {Record<string, any>[]} */
    this.streams = [];
  }

  endpoint() {
    const partitions = [{ partition: 0, node: 1, nextOffset: 8, backlog: 12, error: "connection refused" }];
    return { name: "pager", kind: "webhook", health: "unhealthy", delivered: 29, backlog: 12, backlogAgeMs: 30_000, retrying: 0, deadLetters: this.letters.length, partitions };
  }

  /**
   * Returns false if the request isn't about routing or streams.
   * @param {string} method
   * @param {URL} url
   * @param {string} body
   * @param {import("./admin-api.mjs").Send} send
   */
  answer(method, url, body, send) {
    if (url.pathname === "/hub/routing/endpoints/pager/resend") {
      const isResent = this.admin.changes.some(([, path]) => path.endsWith("/resend"));
      send(200, { resend: isResent ? { total: 3, delivered: 1, refused: 0, waiting: 2 } : null });
      return true;
    }
    if (!/^\/(routing\/|hub\/streams)/.test(url.pathname)) return false;
    if (method !== "GET") this.admin.record(method, url, body);
    const request = body ? JSON.parse(body) : {};
    send(200, url.pathname.startsWith("/hub/") ? this.ofStreams(method, url.pathname.split("/")[3], request) : this.ofRouting(url.pathname.split("/").at(-1), request));
    return true;
  }

  /**
   * @param {string} last The last segment of the path.
   * @param {Record<string, any>} request
   */
  ofRouting(last, request) {
    if (last === "status") {
      const routes = this.admin.settings.routing.routes.map((/** @type {object} */ route) => ({ ...route, matched: this.matched, errors: 0 }));
      return { routes, endpoints: [this.endpoint()], missingNodes: [] };
    }
    if (last === "test") {
      const { name } = request.routing.routes[0];
      return { records: 20, isComplete: true, routes: [{ name, matched: 2, errors: 1 }], endpoints: [{ name: "pager", samples: [{ message: { body: { kw: 7 } } }] }] };
    }
    if (last === "resend" || last === "delete") this.letters = this.letters.filter((letter) => !request.all && !request.ids.includes(letter.id));
    return { pager: this.endpoint(), "dead-letters": { items: this.letters, next: null }, skip: { partitions: [] } }[last] ?? {};
  }

  /**
   * @param {string} method
   * @param {string | undefined} name
   * @param {Record<string, any>} request
   */
  ofStreams(method, name, request) {
    if (!name) return this.streams;
    if (method === "PUT") this.streams.push({ name, effectiveRetentionBytes: 1 << 30, partitionDetails: [{ index: 0, leader: 2, firstOffset: 0, nextOffset: 5, bytes: 812 }] });
    if (method === "DELETE") this.streams = this.streams.filter((stream) => stream.name !== name);
    const found = this.streams.find((stream) => stream.name === name) ?? {};
    return Object.assign(found, request, { effectiveRetentionMs: request.retentionMs ?? found.effectiveRetentionMs });
  }
}
