// kafkajs.mjs write BOOTSTRAP TOPIC FROM TO | read BOOTSTRAP TOPIC GROUP: produces or consumes numbers with kafkajs.
// `read` stops after 15 s without records, because a rebalance takes up to 8 s, including 5 s for an outstanding fetch.
// kafkajs.mjs transact BOOTSTRAP TOPIC FROM TO: the same numbers in transactions, some of which are aborted first.
// kafkajs.mjs lines BOOTSTRAP TOPIC: the client of scenarios/retries.py.
import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const { CompressionTypes, Kafka, logLevel } = kafkajs;
const [does, bootstrap, topic, third, last] = process.argv.slice(2);
const kafka = new Kafka({ brokers: bootstrap.split(","), clientId: "kafkajs", logLevel: logLevel.ERROR });
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Sends one key at a time, which is one partition. Of several, kafkajs forgets the one whose leader moves to a broker that has
// already answered, and reports success.
async function send(sender, numbers, compression) {
  for (let key = 0; key < 17; key++) {
    const messages = numbers
      .filter((number) => number % 17 === key)
      .map((number) => ({ key: String(key), value: String(number), headers: { number: "yes" } }));
    if (messages.length > 0) await sender.send({ topic, messages, compression });
  }
}

if (does === "write") {
  const producer = kafka.producer({ idempotent: true });
  await producer.connect();
  for (let from = Number(third); from <= Number(last); from += 100) {
    const numbers = Array.from({ length: Math.min(100, Number(last) - from + 1) }, (_, at) => from + at);
    await send(producer, numbers, CompressionTypes.GZIP);
    await pause(200);
  }
  await producer.disconnect();
} else if (does === "lines") {
  const producer = kafka.producer({ idempotent: true });
  await producer.connect();
  for await (const value of createInterface(process.stdin)) await producer.send({ topic, messages: [{ value }] });
  await producer.disconnect();
} else if (does === "transact") {
  const create = () => kafka.producer({ idempotent: true, maxInFlightRequests: 1, transactionalId: topic });
  let producer = create();
  await producer.connect();
  // KafkaJS cannot repeat a commit or an abort whose connection was closed. A new producer completes the transaction, and the offset
  // in it then tells how it ended.
  const recover = async (offset) => {
    await producer.disconnect();
    producer = create();
    await producer.connect();
    await (await producer.transaction()).abort();
    const admin = kafka.admin();
    await admin.connect();
    const [{ partitions }] = await admin.fetchOffsets({ groupId: topic, topics: [topic] });
    await admin.disconnect();
    return partitions.some((partition) => partition.offset === offset);
  };
  const commit = async (numbers, regrets) => {
    const offset = String(numbers[0]);
    try {
      const transaction = await producer.transaction();
      await send(transaction, numbers, CompressionTypes.None);
      await transaction.sendOffsets({ consumerGroupId: topic, topics: [{ topic, partitions: [{ partition: 0, offset }] }] });
      await (regrets ? transaction.abort() : transaction.commit());
      return !regrets;
    } catch (error) {
      console.error(error.message);
    }
    for (let attempt = 1; ; attempt++) {
      try {
        return await recover(offset);
      } catch (error) {
        if (attempt === 10) throw error;
      }
    }
  };
  const size = 50;
  for (let from = Number(third); from <= Number(last); from += size) {
    const numbers = Array.from({ length: Math.min(size, Number(last) - from + 1) }, (_, at) => from + at);
    let regrets = (from - Number(third)) % (4 * size) === 0;
    while (!(await commit(numbers, regrets))) regrets = false;
    await pause(100);
  }
  await producer.disconnect();
  process.exit(); // a replaced producer or a failed admin client keeps its connections
} else {
  const consumer = kafka.consumer({ groupId: third });
  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  let end = Date.now() + 20_000;
  await consumer.run({
    eachMessage: async ({ message }) => {
      console.log(message.value.toString());
      end = Date.now() + 15_000;
    },
  });
  while (Date.now() < end) await pause(100);
  await consumer.disconnect();
  process.exit(); // a connection to a broker that was killed keeps the process
}
