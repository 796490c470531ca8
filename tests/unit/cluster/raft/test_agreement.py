"""Empty nodes agree once on the initial voters.

They do so despite late, lost and duplicate messages, crashes and wiped disks.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from random import Random

import pytest

from distlog.errors import StorageFull
from distlog.node.membership.formation import NOTHING, Agreement, FormationProposal


def agreement(name: str, expect: int = 3, proposal: FormationProposal = NOTHING) -> Agreement:
    made = Agreement(name, f"{name}-1", expect, proposal, lambda _proposal: None)
    made.searched({})
    return made


def tell(speaker: str, listener: Agreement, proposal: FormationProposal) -> None:
    listener.hear(speaker, f"{speaker}-1", proposal)


def those(names: str, *, agreed: bool = False) -> FormationProposal:
    return FormationProposal({name: f"{name}-1" for name in sorted(names)}, agreed)


# --- Step by step
# -----------------------------------------------------------------------------------


def test_node_proposes_smallest_known_names() -> None:
    node = agreement("c")
    tell("e", node, NOTHING)
    assert node.proposal == NOTHING
    assert "3 nodes, of which it knows c, e" in node.missing()
    tell("d", node, NOTHING)
    assert node.proposal == those("cde")
    tell("a", node, NOTHING)
    assert node.proposal == those("acd")


def test_forms_after_all_propose_and_agree() -> None:
    node = agreement("a")
    tell("b", node, those("abc"))
    tell("c", node, NOTHING)
    assert node.proposal == those("abc")
    tell("c", node, those("abc"))
    assert (node.proposal, node.outcome()) == (those("abc", agreed=True), None)
    assert node.missing() == "b with data directory b-1, c with data directory c-1 to agree"
    tell("b", node, those("abc", agreed=True))
    tell("c", node, those("abc", agreed=True))
    assert node.outcome() == those("abc").voters


def test_node_outside_smallest_set_waits() -> None:
    node = agreement("d")
    for each in "abc":
        tell(each, node, those("abc", agreed=True))
    assert (node.proposal, node.outcome()) == (those("abc"), None)
    assert node.missing() == "a, b, c to form the cluster, which it then joins"


def agreed_on_bcd() -> Agreement:
    node = agreement("d")
    tell("b", node, those("bcd"))
    tell("c", node, those("bcd"))
    assert node.proposal == those("bcd", agreed=True)
    return node


def test_agreement_holds_despite_smaller_name() -> None:
    node = agreed_on_bcd()
    tell("a", node, NOTHING)
    assert node.proposal == those("bcd", agreed=True)


def test_agreement_is_revoked_only_if_hopeless() -> None:
    node = agreed_on_bcd()
    tell("a", node, those("abc"))
    assert node.proposal.is_agreed, "a is none of them"
    tell("b", node, those("abc"))
    assert node.proposal == those("abc")


def test_wiped_namesake_revokes_nothing() -> None:
    node = agreed_on_bcd()
    node.hear("b", "b-2", those("abc"))
    assert node.proposal == those("bcd", agreed=True)
    assert node.outcome() is None
    assert "b with data directory b-1" in node.missing()


def test_restart_keeps_proposal_bound_and_agreement() -> None:
    restarted = agreement("d", proposal=those("bcd"))
    for each in "efg":
        tell(each, restarted, NOTHING)
    assert restarted.proposal == those("bcd")
    kept = agreement("d", proposal=those("bcd", agreed=True))
    tell("a", kept, those("abd"))
    assert kept.proposal == those("bcd", agreed=True)


def test_no_agreement_before_probing_peers() -> None:
    node = Agreement("a", "a-1", 2, NOTHING, lambda _proposal: None)
    tell("b", node, those("ab"))
    assert node.proposal == those("ab")
    assert node.searched({})
    tell("b", node, those("ab"))
    assert node.proposal == those("ab", agreed=True)
    assert not node.searched({})


def test_silent_address_prevents_agreement() -> None:
    node = agreement("a", 2)
    assert not node.searched({}, ["c:8400"])
    tell("b", node, those("ab"))
    assert node.proposal == those("ab")
    assert node.missing().startswith("an answer from c:8400, where a cluster may exist")
    assert node.searched({})
    tell("b", node, those("ab"))
    assert node.proposal == those("ab", agreed=True)


def test_found_cluster_prevents_agreement() -> None:
    node = agreement("a")
    node.found("f00")
    for each in "bc":
        tell(each, node, those("abc"))
    assert node.proposal == those("abc")
    assert node.missing() == "cluster f00 to add this node"


def test_full_agreement_forms_despite_found_cluster() -> None:
    node = agreed_on_bcd()
    node.found("f00")
    for each in "bc":
        tell(each, node, those("bcd", agreed=True))
    assert node.outcome() == those("bcd").voters


def test_many_hellos_use_bounded_memory() -> None:
    node = agreement("b")
    for number in range(1000):
        tell(f"c{number:03}", node, NOTHING)
    assert len(node._heard) <= 4
    assert len(node._proposals) <= 4
    tell("a", node, NOTHING)
    assert list(node.proposal.voters) == ["a", "b", "c000"]


def test_unpersisted_proposal_is_not_sent() -> None:
    def full(_proposal: FormationProposal) -> None:
        raise StorageFull(path="node.json")

    node = Agreement("a", "a-1", 2, NOTHING, full)
    with pytest.raises(StorageFull):
        tell("b", node, NOTHING)
    assert node.proposal == NOTHING


# --- Random schedules -----------------------------------------------------------------------------


@dataclass
class Process:
    """One node: its disk state and its running process."""

    name: str
    directories: int = 1
    stored: FormationProposal = NOTHING
    # The voters of the cluster that it has permanently joined.
    formed: Mapping[str, str] | None = None
    run: Agreement | None = None

    @property
    def directory_id(self) -> str:
        return f"{self.name}-{self.directories}"


@dataclass
class Hello:
    """A node's message in flight."""

    speaker: str
    directory_id: str
    proposal: FormationProposal
    formed: Mapping[str, str] | None


@dataclass
class Nodes:
    """Identically configured nodes, and a network that delays, loses, duplicates and reorders."""

    seed: int
    expect: int
    names: str
    is_durable: bool = True
    may_wipe: bool = True
    processes: dict[str, Process] = field(default_factory=dict)
    on_the_way: list[tuple[str, Hello]] = field(default_factory=list)
    # Every voter set that any node formed.
    formed: list[Mapping[str, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.random = Random(self.seed)
        self.processes = {name: Process(name) for name in self.names}

    def start(self, name: str) -> None:
        process = self.processes[name]

        def write(proposal: FormationProposal) -> None:
            if self.is_durable:
                process.stored = proposal

        process.run = Agreement(name, process.directory_id, self.expect, process.stored, write)
        process.run.searched({})

    def crash(self, name: str, *, wipe: bool) -> None:
        process = self.processes[name]
        process.run = None
        if wipe:
            process.directories += 1
            process.stored = NOTHING
            process.formed = None

    def say(self, speaker: str, listener: str) -> None:
        process = self.processes[speaker]
        if process.run is not None:
            said = process.run.proposal
            hello = Hello(speaker, process.directory_id, said, process.formed)
            self.on_the_way.append((listener, hello))

    def deliver(self, place: int, *, again: bool = False) -> None:
        listener, hello = self.on_the_way[place] if again else self.on_the_way.pop(place)
        process = self.processes[listener]
        if process.run is None or process.formed is not None:
            return
        if hello.formed is not None:
            if hello.formed.get(listener) == process.directory_id:
                process.formed = hello.formed
            else:
                process.run.found("another")
            return
        process.run.hear(hello.speaker, hello.directory_id, hello.proposal)
        outcome = process.run.outcome()
        if outcome is not None:
            process.formed = outcome
            self.formed.append(dict(outcome))

    def disturb(self, steps: int) -> None:
        """Inject a random event."""
        random = self.random
        parts = {name: random.randrange(2) for name in self.names}
        is_parted = random.random() < 0.5
        for _ in range(steps):
            name, other = random.sample(self.names, 2)
            chance = random.random()
            if chance < 0.02:
                is_parted = not is_parted
                parts = {each: random.randrange(2) for each in parts}
            elif chance < 0.06:
                if self.processes[name].run is None:
                    self.start(name)
                else:
                    self.crash(name, wipe=self.may_wipe and random.random() < 0.2)
            elif chance < 0.5:
                if not is_parted or parts[name] == parts[other]:
                    self.say(name, other)
            elif self.on_the_way:
                place = random.randrange(len(self.on_the_way))
                if chance < 0.55:
                    self.on_the_way.pop(place)
                else:
                    self.deliver(place, again=chance < 0.6)

    def heal(self) -> None:
        """Start all nodes and deliver all messages."""
        for name, process in self.processes.items():
            if process.run is None:
                self.start(name)
        for _ in range(10):
            for speaker in self.names:
                for listener in self.names:
                    if speaker != listener:
                        self.say(speaker, listener)
            while self.on_the_way:
                self.deliver(0)

    def clashes(self) -> list[tuple[Mapping[str, str], Mapping[str, str]]]:
        """Return formed sets that differ and have a node in common."""
        return [
            (one, other)
            for one in self.formed
            for other in self.formed
            if one != other and set(one.items()) & set(other.items())
        ]


def nodes(seed: int, *, is_durable: bool = True, may_wipe: bool = True) -> Nodes:
    random = Random(seed)
    # Use fewer than twice the expected nodes.
    # Otherwise two isolated halves form two clusters, which no node can detect.
    expect = random.choice((3, 3, 4, 5))
    names = "abcdefg"[: expect + random.randrange(3)]
    made = Nodes(seed, expect, names, is_durable, may_wipe)
    for name in names:
        if random.random() < 0.7:
            made.start(name)
    made.disturb(random.choice((50, 300, 1000)))
    return made


@pytest.mark.seeds(4)
@pytest.mark.slow
def test_overlapping_sets_never_both_form(seed: int) -> None:
    for each in range(200 * seed, 200 * (seed + 1)):
        made = nodes(each)
        made.heal()
        assert not made.clashes(), f"seed {each}"


@pytest.mark.seeds(4)
@pytest.mark.slow
def test_healed_network_forms_exactly_one_cluster(seed: int) -> None:
    for each in range(200 * seed, 200 * (seed + 1)):
        made = nodes(each, may_wipe=False)
        made.heal()
        assert made.formed, f"seed {each}: {[one.stored for one in made.processes.values()]}"
        assert len({tuple(one) for one in made.formed}) == 1, f"seed {each}"
        belonging = {name for name, one in made.processes.items() if one.formed is not None}
        assert belonging == set(made.formed[0]), f"seed {each}"


def forgotten_in_between(*, is_durable: bool) -> Nodes:
    """Let e form the cluster that c, d and e agreed on.

    Before the others learn of it, c restarts and hears only a and b.
    """
    made = Nodes(0, 3, "abcde", is_durable)

    def talk(names: str) -> None:
        for _ in range(4):
            for speaker in names:
                for listener in names:
                    if speaker != listener:
                        made.say(speaker, listener)
            while made.on_the_way:
                made.deliver(0)

    for name in "abcde":
        made.start(name)
    for speaker, listener in ("dc", "ec", "cd", "ed", "ce", "de", "dc", "ec", "ed"):
        made.say(speaker, listener)
        made.deliver(0)
    for speaker in "cd":
        made.say(speaker, "e")
        made.deliver(0)
    assert made.processes["e"].formed is not None
    made.crash("c", wipe=False)
    made.start("c")
    talk("abc")
    return made


def test_restarted_node_remembers_agreement() -> None:
    assert not forgotten_in_between(is_durable=True).clashes()
    assert forgotten_in_between(is_durable=False).clashes(), "the story would show nothing"
