// Makes every call with the generated types, and prints its method and path.

import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

const api = createClient<paths>({ baseUrl: process.argv[2] });
api.use({ onRequest: ({ request, schemaPath }) => console.log(request.method, schemaPath) });
const params = { path: { topic: "t", queue: "t", partition: 0 } };

async function ok<T>(call: Promise<{ data?: T; error?: unknown }>): Promise<T> {
  const { data, error } = await call;
  assert(data, JSON.stringify(error));
  return data;
}

await ok(api.PUT("/queues/{queue}", { params, body: { attempts: 1, backoff: ["1s"] } }));
await ok(api.PUT("/topics/{topic}/delays", { params }));
assert.deepEqual(await ok(api.GET("/topics")), ["t", "t-delayed"]);
const { partitions } = await ok(api.GET("/topics/{topic}", { params }));
assert.deepEqual(await ok(api.GET("/topics/{topic}/partitions", { params })), partitions);
assert.deepEqual([await ok(api.GET("/topics/{topic}/partitions/{partition}", { params }))], partitions);

await ok(api.POST("/topics/{topic}", { params, body: { records: [{ value: "later", delay: "1h" }] } }));
await ok(api.POST("/topics/{topic}/partitions/{partition}", { params, body: { records: [{ value: { a: 1 } }] } }));
const { records } = await ok(api.GET("/topics/{topic}/partitions/{partition}/records", { params }));
assert.deepEqual(records.map((record) => record.value), ['{"a":1}']);
assert.equal((await ok(api.GET("/topics/{topic}/delays", { params }))).delay_topic, "t-delayed");

const [job] = (await ok(api.POST("/queues/{queue}/receive", { params, body: { wait_ms: 20_000 } }))).records;
assert(job.final_attempt);
const { results } = await ok(api.POST("/queues/{queue}/acknowledge", { params, body: { records: [{ receipt: job.receipt }] } }));
assert.equal(results[0].error, null);
