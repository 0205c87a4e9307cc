// platformatic.mjs write BOOTSTRAP TOPIC FROM TO | read BOOTSTRAP TOPIC GROUP: produces or consumes numbers with @platformatic/kafka.
// `read` stops after five seconds without records.
// platformatic.mjs lines BOOTSTRAP TOPIC: the client of scenarios/retries.py.
import { createInterface } from "node:readline";
import { Consumer, Producer, stringDeserializers, stringSerializers } from "@platformatic/kafka";

const [does, bootstrap, topic, third, last] = process.argv.slice(2);
const common = { clientId: "platformatic", bootstrapBrokers: bootstrap.split(","), retries: 30, retryDelay: 200 };
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

if (does === "write") {
  const producer = new Producer({ ...common, serializers: stringSerializers, idempotent: true, compression: "gzip" });
  for (let from = Number(third); from <= Number(last); from += 100) {
    const numbers = Array.from({ length: Math.min(100, Number(last) - from + 1) }, (_, at) => from + at);
    const messages = numbers.map((number) => ({
      topic,
      key: String(number % 17),
      value: String(number),
      headers: { number: "yes" },
    }));
    await producer.send({ messages });
    await pause(200);
  }
  await producer.close();
} else if (does === "lines") {
  const { clientId, bootstrapBrokers } = common;
  const producer = new Producer({ clientId, bootstrapBrokers, serializers: stringSerializers, idempotent: true });
  for await (const value of createInterface(process.stdin)) await producer.send({ messages: [{ topic, value }] });
  await producer.close();
} else {
  const consumer = new Consumer({ ...common, groupId: third, deserializers: stringDeserializers });
  const stream = await consumer.consume({ topics: [topic], autocommit: 500, mode: "committed", fallbackMode: "earliest" });
  let end = Date.now() + 20_000;
  stream.on("data", (message) => {
    console.log(message.value);
    end = Date.now() + 5_000;
  });
  while (Date.now() < end) await pause(100);
  await consumer.close(true);
}
