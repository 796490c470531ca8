// Writes each line of the input once, and reads the lines back. Arguments: one or more addresses.
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const proto = fileURLToPath(new URL("../../proto/log/v1/log.proto", import.meta.url));
// A producer id has 64 bits, which a Number would round.
const definition = loadSync(proto, { longs: String, defaults: true });
const { Log } = grpc.loadPackageDefinition(definition).log.v1;

// No leader, or no connection; OUTCOME_UNKNOWN; no answer; a proxy has cut the call.
const RETRIED = ["UNAVAILABLE", "ABORTED", "DEADLINE_EXCEEDED", "INTERNAL"];
const toLeader = new grpc.Metadata();
toLeader.set("distlog-route", "leader");
const addresses = process.argv.slice(2);
let log = connect(0);

function connect(attempt) {
  // Without this option, a new channel would reuse the old connection.
  const options = { "grpc.use_local_subchannel_pool": 1 };
  return new Log(addresses[attempt % addresses.length], grpc.credentials.createInsecure(), options);
}

// Repeats a request on a new channel, so that a load balancer can choose another node.
async function call(method, request) {
  for (let attempt = 1; ; attempt++) {
    try {
      const deadline = Date.now() + 5000;
      return await promisify(log[method]).call(log, request, toLeader, { deadline });
    } catch (error) {
      const [reason] = error.metadata.get("distlog-reason");
      const isRetried = RETRIED.includes(grpc.status[error.code]) || reason === "NOT_LEADER";
      if (attempt === 100 || !isRetried) throw error;
    }
    await setTimeout(200);
    log.close();
    log = connect(attempt);
  }
}

// With a producer id and a sequence number, the leader recognises a repeated request.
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
