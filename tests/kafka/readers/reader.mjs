// kafkajs in the reader matrix. clients.py describes the commands and the output.
import { createInterface } from "node:readline";
import kafkajs from "kafkajs";

const consumers = new Map();
const hex = (bytes) => bytes?.toString("hex") ?? "-";

async function read(id, address, topic, isolation, limit, offsets) {
  const kafka = new kafkajs.Kafka({ brokers: [address], clientId: id, connectionTimeout: 30000, logLevel: kafkajs.logLevel.NOTHING });
  // kafkajs can only read as a member of a group.
  const consumer = kafka.consumer({
    groupId: id,
    readUncommitted: isolation === "read_uncommitted",
    maxWaitTimeInMs: 1000,
    ...(Number(limit) > 0 && { maxBytes: Number(limit), maxBytesPerPartition: Number(limit) }),
  });
  consumers.set(id, consumer);
  consumer.on(consumer.events.CRASH, ({ payload }) => console.log(`${id} error ${payload.error}`));
  consumer.on(consumer.events.GROUP_JOIN, () => {
    offsets.split(",").forEach((offset, partition) => consumer.seek({ topic, partition, offset }));
  });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({
    autoCommit: false,
    eachMessage: async ({ partition, message }) => {
      console.log(`${id} record ${partition} ${message.offset} ${message.timestamp} ${hex(message.key)} ${hex(message.value)}`);
    },
  });
}

for await (const line of createInterface({ input: process.stdin })) {
  const [id, command, ...parameters] = line.split(" ");
  const result = command === "read" ? read(id, ...parameters) : consumers.get(id).disconnect();
  result.catch((error) => console.log(`${id} error ${error}`));
  if (command === "stop") consumers.delete(id);
}
process.exit(0);
