// Until its input ends, registers a schema version and writes a record with it. Prints the number of records. The arguments are the
// brokers and the registry's URLs.

import assert from "node:assert/strict";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

import { SchemaRegistry, SchemaType } from "@kafkajs/confluent-schema-registry";
import kafkajs from "kafkajs";

const [brokers, urls] = process.argv.slice(2).map((list) => list.split(","));
const producer = new kafkajs.Kafka({ brokers, logLevel: kafkajs.logLevel.NOTHING }).producer({ retry: { retries: 20, maxRetryTime: 1000 } });

// This client takes one URL, so the loop stands for a load balancer.
async function withRegistry(work) {
  for (const host of urls) {
    try {
      return await work(new SchemaRegistry({ host, retry: { retries: 0 } }));
    } catch (error) {
      if (!/ECONNREFUSED|ECONNRESET|socket hang up/.test(error.message)) throw error;
    }
  }
  throw new Error("no broker is reachable");
}

await producer.connect();
process.stdin.resume();
let count = 0;
for (; !process.stdin.readableEnded; count += 1) {
  const n = count;
  const schema = JSON.stringify({ type: "record", name: "Event", doc: String(n), fields: [{ name: "n", type: "int" }] });
  const { id } = await withRegistry((registry) => registry.register({ type: SchemaType.AVRO, schema }, { subject: "events-value" }));
  const value = await withRegistry((registry) => registry.encode(id, { n }));
  await producer.send({ topic: "events", messages: [{ value }] });
  assert.equal((await withRegistry((registry) => registry.decode(value))).n, n);
  await setTimeout(50);
}
await producer.disconnect();
process.stdout.write(`${count}\n`);
