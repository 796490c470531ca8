"""Disables each rule around pysyncobj until an invariant is violated.

This proves that the schedules find bugs, and that the rule is needed.

Run `make simulate ABLATE=all`, or name one rule.

Random schedules run first.  They may find nothing within `SEEDS_MAX` if the fault needs a worse
network (a duplicate message, an acknowledgement that is a term late), or if it harms only progress.
A directed schedule then shows the fault.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from typing import Any

from distlog.base.levels import HIGHEST_LEVEL
from tests.simulation.campaign import start_pool
from tests.simulation.schedule import Run, simulate
from tests.support.election_schedules import (
    candidate_gets_duplicate_vote,
    leader_gets_old_ack,
)
from tests.support.membership_schedules import (
    disjoint_majorities,
    empty_learner_is_promoted,
    learner_misses_leader,
    restart_forgets_voters,
    wiped_voter_votes,
)
from tests.support.missing_rules import MISSING, without
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.virtual_loop import VirtualLoop
from tests.support.voters import Voters, directory_of

# Random schedules tried for each rule.
SEEDS_MAX = 60
RECORD_SIZE = 500_000
WINDOW_SIZE = 2 << 20


@dataclass(frozen=True, slots=True)
class Found:
    """The violation found without one rule."""

    rule: str
    # The seed and how many were tried, or the name of a directed schedule.
    by: str
    violated: str


def simulate_without(rule: str, seed: int) -> Run:
    return simulate(seed, without(rule))


def search(rule: str, pool: ProcessPoolExecutor, seeds: range = range(SEEDS_MAX)) -> Found | None:
    """Return the violation that random schedules or the directed one find, or None."""
    futures = [pool.submit(simulate_without, rule, seed) for seed in seeds]
    try:
        for count, future in enumerate(futures, 1):
            run = future.result()
            if run.failures:
                return Found(rule, f"seed {run.seed}, {count} tried", run.failures[0])
    finally:
        for future in futures:
            future.cancel()
    return directed(rule)


def directed(rule: str) -> Found | None:
    """Return the violation that a rule's directed schedule finds."""
    schedule = DIRECTED.get(rule)
    violated = schedule(without(rule)) if schedule is not None else None
    if schedule is None or violated is None:
        return None
    return Found(rule, f"directed: {schedule.__name__}", violated)


def print_ablation(names: str) -> int:
    """Print a table for one rule or all of them; return the exit code."""
    rules = list(MISSING) if names == "all" else names.split(",")
    unknown = set(rules) - MISSING.keys()
    if unknown:
        print(f"no rule is called {', '.join(sorted(unknown))}: there are {', '.join(MISSING)}")
        return 2
    missed = 0
    print("| without | found by | violated |")
    print("|---|---|---|")
    with start_pool() as pool:
        for rule in rules:
            found = search(rule, pool)
            if found is None:
                missed += 1
            by, violated = (
                (found.by, found.violated) if found else ("nothing", "not shown to be needed")
            )
            print(f"| {rule} | {by} | {violated[:140]} |", flush=True)
    return 1 if missed else 0


# --- Directed schedules: each returns a violation, or None ----------------------------------------


def a_vote_arrives_twice(rules: Any) -> str | None:
    cluster = candidate_gets_duplicate_vote(rules)
    if cluster["a"].raft.is_leader:
        return "one leader per term: two votes elect a leader of five"
    return None


def an_acknowledgement_of_an_older_term_arrives(rules: Any) -> str | None:
    cluster = leader_gets_old_ack(rules)
    if cluster.acknowledged():
        return "committed means durable: an entry is acknowledged that one voter of three has"
    return None


def a_voter_comes_back_that_lacks_fifteen_megabytes(rules: Any) -> str | None:
    cluster = Voters(in_flight_size_max=WINDOW_SIZE, rules=rules)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    cluster["a"].raft.peer_disconnected("c")
    for number in range(30):
        cluster.propose("a", bytes([65 + number]) * RECORD_SIZE)
        cluster.settle("a", "b", rounds=2)
    cluster["a"].raft.peer_connected("c", directory_of("c"), HIGHEST_LEVEL)
    cluster.lose("c")
    size = 0
    for _ in range(20):
        cluster.tick("a")
        size = max(size, sum(map(len, cluster.queues["a", "c"])))
    if size > 2 * WINDOW_SIZE:
        return (
            f"bounded flow: {size >> 20} MiB are on their way to one voter, and "
            f"{WINDOW_SIZE >> 20} are allowed"
        )
    return None


def a_voter_comes_back_that_was_cut_off(rules: Any) -> str | None:
    """In virtual time, disconnect a follower for some seconds under a healthy leader."""

    async def run() -> str | None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, 1, rules=rules)
        await cluster.start()
        await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
        leader = cluster.leader()
        assert leader is not None
        assert leader.log is not None
        term = leader.log.status().term
        follower = next(name for name in cluster.names if name != leader.name)
        cluster.network.partition([follower], [n for n in cluster.names if n != follower])
        await asyncio.sleep(4.0)
        cluster.network.heal()
        await asyncio.sleep(2.0)
        after = leader.log.status().term
        return (
            f"undisturbed leader: term {term} became {after} for one voter that was cut off"
            if after > term
            else None
        )

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


# schedule(rules) returns the violation, if any.
DIRECTED: dict[str, Callable[[Any], str | None]] = {
    "vote_filter": a_vote_arrives_twice,
    "acknowledgements": an_acknowledgement_of_an_older_term_arrives,
    "send_window": a_voter_comes_back_that_lacks_fifteen_megabytes,
    "pre_vote": a_voter_comes_back_that_was_cut_off,
    "configuration_log": restart_forgets_voters,
    "one_change": disjoint_majorities,
    "caught_up": empty_learner_is_promoted,
    "identity": wiped_voter_votes,
    "candidacy": learner_misses_leader,
}
