// The view of the cluster: what is wrong, the traffic, and the nodes.

import { get, send, url } from "./api.js";
import { chart, note } from "./chart.js";
import { h } from "./dom.js";
import { count, duration, plural, short, size } from "./format.js";
import { ask, badge, button, empty, field, heading, live, meter, muted, section, select, stats, table } from "./parts.js";
import { findingNotice } from "./shards.js";

/** @typedef {import("./api.js").Got<"/v1/cluster">} Cluster */
/** @typedef {NonNullable<Cluster["traffic"]>} Traffic */

const FINDINGS_PAUSE_MS = 6000;
const COUNTERS = /** @type {const} */ (["records_written", "records_read", "bytes_written", "bytes_read"]);
/** @type {Record<(typeof COUNTERS)[number] | "median" | "tail", import("./chart.js").Series>} */
const history = { records_written: [], records_read: [], bytes_written: [], bytes_read: [], median: [], tail: [] };
/** @type {Traffic | null | undefined} */
let before;
/** @type {Promise<Cluster>} */
let latest;
let isLeaderless = false;

/** Load the cluster's state, and extend the charts.  The sidebar calls this in every view. */
export function sampleCluster() {
  latest = get("/v1/cluster");
  latest.then(
    (cluster) => {
      isLeaderless = !cluster.leader_id;
      noteTraffic(totalTraffic(cluster));
    },
    () => noteTraffic(null),
  );
  return latest;
}

/** Return all shards.  A cluster without shards is shard 0. @param {Cluster} cluster */
export const shardsOf = (cluster) => [{ ...cluster, number: 0 }, ...(cluster.further_shards ?? [])];

/** Return the nodes of all shards. @param {Cluster} cluster */
const nodesOf = (cluster) => shardsOf(cluster).flatMap((shard) => shard.nodes.map((node) => ({ ...node, shard })));

/** Add up the counters of the shards that have a leader. @param {Cluster} cluster @returns {Traffic | null} */
function totalTraffic(cluster) {
  const [first, ...others] = shardsOf(cluster).flatMap((each) => each.traffic ?? []);
  if (!first) return null;
  const total = structuredClone(first);
  for (const each of others) {
    total.node_id += ` ${each.node_id}`;
    for (const name of COUNTERS) total[name] += each[name];
    for (const [bucket, more] of each.write_latency.counts.entries()) total.write_latency.counts[bucket] += more;
  }
  return total;
}

/** The points have the browser's time, because without a leader there is no other. @param {Traffic | null} now null: unknown */
function noteTraffic(now) {
  const [old, timeMs] = [before, Date.now()];
  before = now;
  if (!now) for (const series of Object.values(history)) note(series, timeMs, null);
  if (!now || !old || now.time_ms <= old.time_ms) return;
  // Another leader, or a node that has restarted, has other counters.
  const isSame = old.node_id === now.node_id;
  for (const name of COUNTERS) {
    const rate = (1000 * (now[name] - old[name])) / (now.time_ms - old.time_ms);
    note(history[name], timeMs, isSame && rate >= 0 ? rate : null);
  }
  const counts = now.write_latency.counts.map((each, bucket) => (isSame ? each - old.write_latency.counts[bucket] : 0));
  note(history.median, timeMs, quantileMs(now.write_latency.bounds_s, counts, 0.5));
  note(history.tail, timeMs, quantileMs(now.write_latency.bounds_s, counts, 0.99));
}

/** Interpolate within a bucket, as Prometheus does. @param {number[]} bounds @param {number[]} counts @param {number} share */
function quantileMs(bounds, counts, share) {
  let rank = share * counts.reduce((sum, each) => sum + each, 0);
  if (rank <= 0) return null;
  for (const [bucket, upper] of bounds.entries()) {
    const lower = bounds[bucket - 1] ?? 0;
    if (rank <= counts[bucket]) return 1000 * (lower + ((upper - lower) * rank) / counts[bucket]);
    rank -= counts[bucket];
  }
  return 1000 * bounds[bounds.length - 1];
}

/** Suggest the first command, with this node's address.  Without a leader, it would fail. */
export function firstSteps() {
  if (isLeaderless) return null;
  return empty(
    "No records yet",
    "Write one from a terminal. Kafka clients and `distlog produce FILE` work, too.",
    `curl -d hello ${location.origin}${url("/v1/topics/default/records")}`,
  );
}

/** @param {import("./parts.js").Place} place */
export function clusterView({ root, rights, signal }) {
  const findings = live(signal, () => get("/v1/cluster/findings", {}, signal), drawFindings, FINDINGS_PAUSE_MS);
  const unused = live(
    signal,
    () => get("/v1/topics", { partial: true }, signal),
    ({ topics }) => topics.length === 1 && topics[0].name === "default" && !topics[0].last_timestamp_ms && firstSteps(),
    FINDINGS_PAUSE_MS,
  );
  const state = live(signal, () => latest, drawCluster, 500);
  root.append(
    heading("Cluster", "Health and traffic of all nodes", rights.cluster.includes("administer") && button("Transfer leadership", transfer)),
    findings.element,
    unused.element,
    state.element,
  );
}

/** @param {import("./api.js").Got<"/v1/cluster/findings">} result */
function drawFindings({ findings }) {
  if (!findings.length) return h("div", { class: "notice good" }, "All checks pass.");
  return findings.map(findingNotice);
}

/** @param {Cluster} cluster */
function drawCluster(cluster) {
  const { leader_id, term, node_id, further_shards } = cluster;
  const nodes = nodesOf(cluster);
  const shards = shardsOf(cluster);
  return [
    stats({
      ...(further_shards
        ? { "Shards with a leader": `${shards.filter((each) => each.leader_id).length} of ${shards.length}` }
        : { Leader: leader_id || "none" }),
      "Nodes up": `${nodes.filter((each) => each.is_up).length} of ${nodes.length}`,
      Voters: nodes.filter((each) => each.is_voter).length,
      ...(!further_shards && { Term: count(term) }),
    }),
    h(
      "div",
      { class: "charts" },
      chart("Records per second", { Written: history.records_written, Read: history.records_read }, short),
      chart("Bytes per second", { Written: history.bytes_written, Read: history.bytes_read }, size, 2),
      chart("Write latency", { Median: history.median, p99: history.tail }, duration),
    ),
    section(
      "Nodes",
      table(nodes, {
        Node: (node) => [h("strong", {}, node.node_id), !node.shard.number && node.node_id === node_id && muted(" this one")],
        ...(further_shards && { Shard: (node) => String(node.shard.number) }),
        Role: (node) =>
          node.is_up ? badge(node.role, node.role === "leader" ? "accent" : "") : badge(node.role ? "down" : "unknown", "error"),
        "#Lag": (node) => (node.lag == null ? muted("–") : `${count(node.lag)} ${node.lag === 1 ? "entry" : "entries"}`),
        Disk: ({ disk_free, disk_size, journal_disk_free }) => [
          disk_free != null && !!disk_size && meter(1 - disk_free / disk_size, "Disk in use"),
          disk_free == null ? muted("–") : `${size(disk_free)} free`,
          journal_disk_free != null && h("div", {}, muted(`journal: ${size(journal_disk_free)} free`)),
        ],
        Version: (node) => node.version || muted("–"),
        gRPC: (node) => h("code", {}, node.client_address),
        Kafka: (node) => node.kafka_address.split(",").map((each) => h("div", {}, h("code", {}, each))),
      }),
    ),
  ];
}

async function transfer() {
  const nodes = await latest.then(nodesOf, () => []);
  const hasShards = nodes.some((each) => each.shard.number);
  const others = nodes.filter((each) => each.is_voter && each.is_up && each.node_id !== each.shard.leader_id);
  const label = (/** @type {string} */ name, shard = 0) => (hasShards ? `${name} of shard ${shard}` : name);
  const targets = new Map(others.map(({ node_id, shard }) => [label(node_id, shard.number), { node_id, shard: shard.number }]));
  /** @type {[string, string][]} */
  const choices = [...targets.keys()].map((each) => [each, each]);
  const content = [
    h("p", {}, `Writes pause for a moment, and none fails. ${plural(others.length, "voter")} can take over.`),
    field("New leader", select("node_id", [["", label("The best candidate")], ...choices], "")),
  ];
  ask(
    "Transfer leadership",
    content,
    "Transfer",
    async ({ node_id }) => `${(await send("post", "/v1/cluster/leader", {}, targets.get(node_id) ?? {})).leader_id} leads now.`,
  );
}
