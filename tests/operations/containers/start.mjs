// Starts an image, prints its address, and runs until the input ends.
import { createRequire } from "node:module";
import process from "node:process";
import { text } from "node:stream/consumers";

const { KafkaContainer } = createRequire(`${process.env.TOOLS}/node/`)("@testcontainers/kafka");
const kafka = await new KafkaContainer(process.argv[2]).start();
process.stdout.write(`${kafka.getHost()}:${kafka.getMappedPort(9093)}\n`);
await text(process.stdin);
await kafka.stop();
