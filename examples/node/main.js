// Writes each line of the input once, and reads the lines back. Arguments: one or more addresses.
import { lookup } from "node:dns/promises";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const api = fileURLToPath(new URL("../../proto/log/v1", import.meta.url));
// A producer id has 64 bits, which a Number would round.
const definition = loadSync(`${api}/log.proto`, { longs: String, defaults: true });
const { Log } = grpc.loadPackageDefinition(definition).log.v1;

const OPTIONS = {
  "grpc.service_config": readFileSync(`${api}/service-config-idempotent.json`, "utf8"),
  // gRPC retries no request above the first size, and none while all requests exceed the second.
  "grpc.per_rpc_retry_buffer_size": 64 << 20,
  "grpc.retry_buffer_size": 64 << 20,
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 3_000,
  // Without this option, a new channel would reuse the old connections.
  "grpc.use_local_subchannel_pool": 1,
};
const RETRIED = [
  "UNAVAILABLE", "CANCELLED", "ABORTED", "FAILED_PRECONDITION", "DEADLINE_EXCEEDED", "INTERNAL",
];
const toLeader = new grpc.Metadata();
toLeader.set("distlog-route", "leader");

const addresses = process.argv.slice(2);
let target = addresses[0];
if (addresses.length > 1) {
  const places = addresses.map((address) => address.split(":"));
  const found = places.map(async ([host, port]) => `${(await lookup(host, 4)).address}:${port}`);
  target = `ipv4:${await Promise.all(found)}`;
}
let log = new Log(target, grpc.credentials.createInsecure(), OPTIONS);

// Tries again when gRPC has given up. On a new channel, a balancer can choose another node.
async function call(method, request) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await promisify(log[method]).call(log, request, toLeader);
    } catch (error) {
      if (attempt === 5 || !RETRIED.includes(grpc.status[error.code])) throw error;
    }
    log.close();
    log = new Log(target, grpc.credentials.createInsecure(), OPTIONS);
  }
}

// With a producer id and a sequence number, the leader deduplicates a retried request.
const { producerId, epoch } = await call("OpenProducer", {});
let sequence = 0;
for await (const line of createInterface({ input: process.stdin })) {
  const request = { record: Buffer.from(line), producerId, producerEpoch: epoch, sequence };
  const { offset } = await call("Produce", request);
  sequence++;
  const stored = await call("Consume", { offset });
  console.log(offset, stored.record.toString());
}
log.close();
