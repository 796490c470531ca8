"""Plain gRPC calls at three nodes, beside etcd and an earlier release.  Needs Go and etcd.

Both systems sync each write on a majority.  etcd gets Put for Produce, as many callers of Put for
ProduceStream, a serializable Range for Consume, and Watch for ConsumeStream.  Watch catches up on a
timer, so that load compares the leader's CPU time.
"""

import asyncio
import shutil
from collections.abc import Mapping, Sequence
from functools import partial

from benchmarks.harness.cluster import BenchCluster
from benchmarks.harness.figures import Figure, markdown, table, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.peer_clusters import etcd_cluster, missing_peers
from benchmarks.harness.processes import OtherLoad, processor_s
from benchmarks.harness.program import Bench, bench_of, in_turns, method_of, parser_of
from benchmarks.harness.releases import Version
from benchmarks.stubs.clients import ETCD, GoClient, Load, Target, go_client, python_writes

TURN_S = 0.5
OURS = "distlog"
# The least ratio to etcd's rate.
TARGETS = {
    Load("`ProduceStream`, 256 in flight", "ProduceStream", 256): 0.85,
    Load("`Produce`, 64 callers", "Produce", 64): 0.75,
    Load("`Produce`, 16 callers", "Produce", 16): 0.9,
    Load("`Produce`, one caller", "Produce", 1): 0.6,
    Load("`Consume`, 64 callers", "Consume", 64): 0.5,
}
SCAN = Load("`ConsumeStream`, the leader's CPU time for a record", "ConsumeStream", 1)
LOADS = (
    *TARGETS,
    SCAN,
    Load("`Produce`, 64 callers, 1 KiB", "Produce", 64, size=1 << 10),
    Load("`Produce`, 4 callers, 1 MiB", "Produce", 4, size=1 << 20),
    Load("`Produce`, 1,000 connections", "Produce", 1000, connections=1000),
    Load("`Produce`, 16 callers in Python", "Produce", 16, way="python"),
    Load("`Produce`, 64 callers at a follower", "Produce", 64, way="relayed"),
    Load("`Produce`, 64 callers with TLS", "Produce", 64, way="tls"),
)
STORE = Load("the records for the reads", "Store", 50)

# The targets of one system, by the way of a load.  etcd has none with TLS.
System = Mapping[str, Target]


def distlog_system(bench: Bench, commit: str | None = None) -> System:
    def target(cluster: BenchCluster, role: str, pki: str = "") -> Target:
        names = cluster.roles()
        address = cluster.address(names[role])
        return Target(commit or OURS, address, cluster.pids[names["leader"]], pki)

    version = Version(bench.directory, commit)
    plain = bench.enter_context(version.cluster())
    secured = bench.enter_context(version.cluster(with_tls=True))
    plain.call(lambda client: client.create_topic("stored"))
    leader = target(plain, "leader")
    return {
        "": leader,
        "python": leader,
        "relayed": target(plain, "follower"),
        "tls": target(secured, "leader", str(secured.root / "pki")),
    }


def etcd_system(bench: Bench) -> System:
    root = bench.directory / ETCD
    root.mkdir()
    cluster = bench.enter_context(etcd_cluster(root))
    leader = Target(ETCD, cluster.leader_address, cluster.leader_pid)
    follower = leader._replace(address=cluster.follower_address)
    return {"": leader, "python": leader, "relayed": follower}


def turn(client: GoClient, load: Load, target: Target, seconds: float) -> float:
    """Run a load, and return its figure in `unit_of(load)`."""
    before_s = processor_s(target.pid)
    if load.way == "python":
        count, taken_s = asyncio.run(python_writes(load, target, seconds))
    else:
        count, taken_s = client.run(load, target, seconds)
    if load == SCAN:
        return 1e6 * (processor_s(target.pid) - before_s) / count
    return count / taken_s


def unit_of(load: Load) -> str:
    return "µs" if load == SCAN else "records/s"


def measure(bench: Bench, release: str | None = None) -> dict[Load, dict[str, list[float]]]:
    """Return the runs of each load, by system."""
    client = bench.enter_context(go_client())
    systems = {OURS: distlog_system(bench), ETCD: etcd_system(bench)}
    if release:
        systems[release] = distlog_system(bench, release)
    for system in systems.values():
        client.run(STORE, system[""], 0)
    seconds = bench.size(0.01, TURN_S)
    found = {}
    # The scan comes first, because etcd's Watch also reads all that was written after its records.
    for load in sorted(LOADS, key=lambda load: load != SCAN):
        turns = {
            name: partial(turn, client, load, system[load.way], seconds)
            for name, system in systems.items()
            if load.way in system
        }
        for warm_up in turns.values():
            warm_up()
        found[load] = in_turns(bench, turns)
    return {load: found[load] for load in LOADS}


def figure_of(load: Load, runs: Mapping[str, Sequence[float]]) -> Figure:
    baseline = runs.get(ETCD, ())
    return Figure(load.label, unit_of(load), runs[OURS], baseline, ETCD, TARGETS.get(load))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = parser_of(__doc__, (), can_write=True)
    parser.add_argument("--release", metavar="COMMIT", help="also measure distlog at this commit")
    options = parser.parse_args(arguments)
    if advice := missing_peers().get(ETCD):
        raise SystemExit(advice)
    if shutil.which("go") is None:
        raise SystemExit("install Go, which builds the client")
    other_load = OtherLoad(is_quick=options.quick)
    with bench_of(options) as bench:
        found = measure(bench, options.release)
    method = method_of(bench.runs, other_load)

    def rows(*names: str) -> list[list[str]]:
        return [
            [load.label, *(with_range(runs[n], unit_of(load)) if n in runs else "" for n in names)]
            for load, runs in found.items()
        ]

    print(f"{method}\n\n{table([figure_of(load, runs) for load, runs in found.items()])}")
    if options.release:
        print(f"\n{markdown(('', OURS, options.release), rows(OURS, options.release))}")
    if options.write and not options.quick:
        write_table("stubs", method, ("", OURS, ETCD), rows(OURS, ETCD))


if __name__ == "__main__":
    main()
