// The commands of ../test_clients.py with KafkaJS.  It has only gzip built in.
const fs = require("node:fs");
const readline = require("node:readline");
const zstd = require("@bokuweb/zstd-wasm");
const { CompressionCodecs, CompressionTypes, ConfigResourceTypes, Kafka, logLevel } = require("kafkajs");
const lz4 = require("lz4-napi");
const snappy = require("snappyjs");

const [address, password, topic, command, argument] = process.argv.slice(2);
const codecs = { none: 0, gzip: 1, snappy: 2, lz4: 3, zstd: 4 };
for (const [type, pack, unpack] of [
  [CompressionTypes.Snappy, snappy.compress, snappy.uncompress],
  [CompressionTypes.LZ4, lz4.compressFrameSync, lz4.decompressFrameSync],
  [CompressionTypes.ZSTD, zstd.compress, zstd.decompress],
]) {
  CompressionCodecs[type] = () => ({
    compress: async (encoder) => Buffer.from(pack(encoder.buffer)),
    decompress: async (buffer) => Buffer.from(unpack(buffer)),
  });
}
const sasl = { mechanism: "scram-sha-512", username: "alice", password };
const kafka = new Kafka({ brokers: [address], sasl, logLevel: logLevel.NOTHING });

async function using(client, work) {
  await client.connect();
  await work(client);
  await client.disconnect();
}

const commands = {
  create: () => using(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 3, replicationFactor: 3 }] })),
  produce: () =>
    using(kafka.producer(), (producer) => {
      const lines = fs.readFileSync(0, "utf8").trim().split("\n");
      return producer.send({ topic, compression: codecs[argument], messages: lines.map((value) => ({ key: value, value })) });
    }),
  transact: () =>
    using(kafka.producer({ transactionalId: topic, transactionTimeout: Number(argument), idempotent: true, maxInFlightRequests: 1 }), async (producer) => {
      for await (const value of readline.createInterface({ input: process.stdin })) {
        const transaction = await producer.transaction();
        const messages = [0, 1].map((partition) => ({ partition, value }));
        const error = await transaction.send({ topic, messages }).then(() => null, (error) => error);
        if (error) console.error(error.message);
        await (error ? transaction.abort() : transaction.commit());
        console.log(error ? "aborted" : "committed");
      }
    }),
  consume: () =>
    using(kafka.consumer({ groupId: topic, maxWaitTimeInMs: 200 }), async (consumer) => {
      await consumer.subscribe({ topic, fromBeginning: true });
      let left = Number(argument);
      await new Promise((done, failed) => {
        consumer.on(consumer.events.CRASH, (event) => failed(event.payload.error));
        const eachMessage = async ({ message }) => {
          console.log(message.value.toString());
          if (--left === 0) done();
        };
        consumer.run({ eachMessage }).catch(failed);
      });
    }),
  monitor: () =>
    using(kafka.admin(), async (admin) => {
      for await (const _ of readline.createInterface({ input: process.stdin })) {
        const [offsets] = await admin.fetchOffsets({ groupId: topic, topics: [topic] });
        console.log((await admin.describeGroups([topic])).groups[0].state, offsets.partitions[0].offset);
      }
    }),
  administer: () =>
    using(kafka.admin(), async (admin) => {
      const resource = { type: ConfigResourceTypes.TOPIC, name: topic };
      await admin.alterConfigs({ resources: [{ ...resource, configEntries: [{ name: "retention.ms", value: argument }] }] });
      await admin.createPartitions({ topicPartitions: [{ topic, count: 4 }] });
      const described = await admin.describeConfigs({ resources: [{ ...resource, configNames: ["retention.ms"] }] });
      console.log(described.resources[0].configEntries[0].configValue);
      for (const group of (await admin.listGroups()).groups) console.log(group.groupId);
    }),
  delete: () => using(kafka.admin(), (admin) => admin.deleteTopics({ topics: [topic] })),
};

zstd.init().then(commands[command]).catch((error) => {
  console.error(error);
  process.exit(1);
});
