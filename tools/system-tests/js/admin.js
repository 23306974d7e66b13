// Resets offsets and alters a topic's configs with kafkajs. See integration/test_client_kafkajs.py.
// Usage: node admin.js BROKERS TOPIC. The topic must have one partition and no records.

const assert = require("node:assert/strict");
const { ConfigResourceTypes, Kafka, logLevel, Partitioners } = require("kafkajs");

const [brokers, topic] = process.argv.slice(2);
const kafka = new Kafka({ brokers: brokers.split(","), logLevel: logLevel.ERROR });
const groupId = "kafkajs";

async function resetOffsets(admin) {
  const committed = async (resolveOffsets) =>
    (await admin.fetchOffsets({ groupId, topics: [topic], resolveOffsets }))[0].partitions[0].offset;
  await admin.setOffsets({ groupId, topic, partitions: [{ partition: 0, offset: "3" }] });
  assert.equal(await committed(false), "3");
  // kafkajs commits -2 for the earliest offset and -1 for the latest, and resolves them when it reads them.
  await admin.resetOffsets({ groupId, topic, earliest: true });
  assert.equal(await committed(false), "-2");
  assert.equal(await committed(true), "0");
  await admin.resetOffsets({ groupId, topic, earliest: false });
  assert.equal(await committed(true), "5");
}

async function alterConfigs(admin) {
  const resource = { type: ConfigResourceTypes.TOPIC, name: topic };
  const expectOverrides = async (expected) => {
    // The broker that describes the topic may apply the change slightly later than the one that made it.
    for (let attempt = 0; ; attempt++) {
      const { resources } = await admin.describeConfigs({ includeSynonyms: false, resources: [resource] });
      const overrides = resources[0].configEntries.filter((entry) => entry.configSource === 1);
      try {
        return assert.deepEqual(Object.fromEntries(overrides.map((e) => [e.configName, e.configValue])), expected);
      } catch (error) {
        if (attempt === 100) throw error;
        await new Promise((resolve) => setTimeout(resolve, 100));
      }
    }
  };
  // AlterConfigs replaces all overrides, so the second call removes the first key.
  for (const [name, value] of [["retention.ms", "60000"], ["cleanup.policy", "compact"]]) {
    await admin.alterConfigs({ validateOnly: false, resources: [{ ...resource, configEntries: [{ name, value }] }] });
    await expectOverrides({ [name]: value });
  }
}

async function main() {
  const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner });
  const admin = kafka.admin();
  await Promise.all([producer.connect(), admin.connect()]);
  await producer.send({ topic, messages: [..."abcde"].map((key) => ({ key, value: key })) });
  await resetOffsets(admin);
  await alterConfigs(admin);
  await Promise.all([producer.disconnect(), admin.disconnect()]);
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
