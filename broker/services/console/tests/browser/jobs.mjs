// The mock node's answers for the page Jobs.

/** The state behind these answers. */
export class JobsApi {
  constructor() {
    /** @type {Record<string, any>} */
    this.job = {
      jobId: "it's late",
      status: "running",
      queryCondition: "tags.site = '<b>'",
      startTime: "2027-01-01T10:00:00.0000000Z",
      cloudToDeviceMethod: { methodName: "reboot", payload: { delay: 5 } },
      deviceJobStatistics: { deviceCount: 12, succeededCount: 7, failedCount: 1, runningCount: 0, pendingCount: 4 },
    };
    /** @type {string[]} */
    this.queries = [];
  }

  /**
   * Returns false if the request isn't about jobs.
   * @param {URL} url
   * @param {string} body
   * @param {(status: number, body: unknown, type?: string, headers?: Record<string, string>) => void} send
   */
  answer(url, body, send) {
    const own = `/jobs/v2/${this.job.jobId}`;
    const path = decodeURIComponent(url.pathname);
    if (path === "/jobs/v2/query") send(200, [this.job]);
    else if (path === own) send(200, this.job);
    else if (path === `${own}/cancel`) send(200, Object.assign(this.job, { status: "cancelled", endTime: "2027-01-01T11:00:00.0000000Z" }));
    else if (path === "/devices/query" && body.includes("devices.jobs")) {
      // A slow query has an empty page before its rows.
      this.isScanning = !this.isScanning;
      if (this.isScanning) {
        send(200, [], undefined, { "x-ms-continuation": "later" });
        return true;
      }
      this.queries.push(JSON.parse(body).query);
      send(200, [{ deviceId: "pump-3", error: { description: "the device did not answer in time" } }]);
    } else return false;
    return true;
  }
}
