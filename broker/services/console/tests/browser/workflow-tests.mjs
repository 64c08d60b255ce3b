// States of the workflow pages that are slow to produce on a real node. test.mjs runs these tests.
// The editor and the diagram are tested on a real node, in jepsen/interop/browser/console_workflows.js.

import assert from "node:assert/strict";
import { READER } from "./admin-api.mjs";

/** @param {number} second */
const at = (second) => new Date(Date.UTC(2027, 0, 1, 10, 0, second)).toISOString();

const ORCHESTRATION = {
  name: "run-2",
  app: "$durable",
  definition: null,
  hasContent: false,
  properties: { status: "Failed", startTime: at(0), endTime: at(40), workflow: { name: "ship" } },
  steps: [
    { name: "pack", type: "Activity", status: "Succeeded", startTime: at(0), endTime: at(10) },
    { name: "pack", type: "Activity", status: "Failed", startTime: at(10), endTime: at(40), retryHistory: [{ startTime: at(10), code: "BadGateway" }] },
  ],
};
const ACTIVE_RUN = { ...ORCHESTRATION, name: "run-1", steps: [], properties: { ...ORCHESTRATION.properties, status: "Running", endTime: undefined } };

/** @param {URL} url */
function answer(url) {
  const firstPage = { value: [ACTIVE_RUN], nextLink: "https://hub.invalid/workflows/$runs?$skiptoken=next", unavailable: [3] };
  return {
    "/workflows": { value: [] },
    "/workflows/$status": { value: [{ workflow: "$durable/ship", live: 1, ended: 1, failed: 1 }], unavailable: [] },
    "/workflows/$runs": url.searchParams.get("$skiptoken") === "next" ? { value: [ORCHESTRATION] } : firstPage,
    "/workflows/$runs/run-1": ACTIVE_RUN,
    "/workflows/$runs/run-2": ORCHESTRATION,
  }[url.pathname];
}

/** @type {(page: any, server: any) => Promise<void>} */
async function readerSeesOrchestrations(page, server) {
  await page.route((/** @type {URL} */ url) => url.pathname.startsWith("/workflows"),
    (/** @type {any} */ route) => route.fulfill({ json: answer(new URL(route.request().url())) }));
  server.admin.may = { ...READER, workflows: true };
  await page.reload();
  await page.getByRole("link", { name: "Workflows" }).click();
  await page.getByText("Durable Functions").waitFor();
  await page.getByText("1 partition didn't answer").waitFor();
  assert.deepEqual(await page.locator("#main button").allTextContents(), ["Older"]);
  await page.getByTitle("run-1").click();
  await page.getByText("Run ID").waitFor();
  assert.equal(await page.locator("#main").getByRole("button").count(), 0);

  await page.goBack();
  await page.getByRole("button", { name: "Older" }).click();
  await page.getByTitle("run-2").click();
  await page.getByRole("list", { name: "Failed attempts" }).getByText("BadGateway").waitFor();
  await page.getByText("no permission to read inputs").waitFor();
  const bars = await page.locator(".timeline i").evaluateAll((/** @type {HTMLElement[]} */ all) => all.map(({ style }) => [style.left, style.width]));
  assert.deepEqual(bars, [["0%", "25%"], ["25%", "75%"]]);
}

/** @type {typeof import("./admin-tests.mjs").ADMIN_TESTS} */
export const WORKFLOW_TESTS = [["a reader pages through orchestrations and sees a timeline", "#/about", readerSeesOrchestrations]];
