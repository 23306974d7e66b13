// Prints the partition and the offset of every record until it is killed. See integration/test_client_kafkajs.py.
// Usage: node consume.js BROKERS TOPIC

const { Kafka, logLevel } = require("kafkajs");

const [brokers, topic] = process.argv.slice(2);
const kafka = new Kafka({ brokers: brokers.split(","), logLevel: logLevel.ERROR });

async function main() {
  const consumer = kafka.consumer({ groupId: "kafkajs", maxWaitTimeInMs: 300 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ partition, message }) => console.log(partition, message.offset) });
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
