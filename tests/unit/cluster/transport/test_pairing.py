"""How two nodes choose one of their connections."""

from dataclasses import dataclass

from distlog.cluster.transport.handshake import Greeting
from distlog.cluster.transport.pairing import Pairing
from tests.unit.cluster.transport.exchanges import hello


@dataclass(eq=False)
class Link:
    """A connection with the greetings that were exchanged on it."""

    own: Greeting | None = None
    peer: Greeting | None = None


def said(attempt: int, incarnation: int = 1) -> Greeting:
    return Greeting(incarnation, attempt, hello())


def smaller() -> Pairing[Link]:
    """Return the pairing of n1 with n2, in which n1's own numbers decide."""
    return Pairing("n1", "n2")


def greater() -> Pairing[Link]:
    """Return the pairing of n2 with n1, in which the peer's numbers decide."""
    return Pairing("n2", "n1")


def test_answered_dial_is_chosen() -> None:
    for pairing in (smaller(), greater()):
        link = Link(own=said(1))
        pairing.dial(link)
        assert not pairing.may_dial
        link.peer = said(1)
        assert pairing.answered(link) == []
        assert pairing.current is link
        assert pairing.opened(link) == []


def test_incoming_dial_is_chosen() -> None:
    for pairing in (smaller(), greater()):
        link = Link(own=said(1), peer=said(1))
        assert pairing.answer(link) == []
        assert pairing.current is link
        assert not pairing.may_dial


def test_node_redials_only_without_connection() -> None:
    pairing = smaller()
    link = Link(own=said(1))
    pairing.dial(link)
    pairing.forget(link)
    assert pairing.may_dial
    pairing.answer(Link(own=said(2), peer=said(1)))
    pairing.forget(link)
    assert not pairing.may_dial, "a link that had lost before changes nothing"


def test_smaller_id_drops_own_dial_on_answering() -> None:
    pairing = smaller()
    own = Link(own=said(1))
    inbound = Link(own=said(2), peer=said(1))
    pairing.dial(own)
    assert pairing.answer(inbound) == [own]
    assert pairing.current is inbound


def test_greater_id_keeps_both_until_peer_decides() -> None:
    pairing = greater()
    own = Link(own=said(1))
    inbound = Link(own=said(2), peer=said(1))
    pairing.dial(own)
    assert pairing.answer(inbound) == []
    own.peer = said(2)
    assert pairing.answered(own) == [inbound], "the other greeted later on our dial"
    assert pairing.current is own


def test_greater_id_drops_dial_if_incoming_accepted() -> None:
    pairing = greater()
    own = Link(own=said(1))
    inbound = Link(own=said(2), peer=said(3))
    pairing.dial(own)
    pairing.answer(inbound)
    assert pairing.opened(inbound) == [own]
    assert pairing.current is inbound


def test_greater_id_drops_stale_answer() -> None:
    pairing = greater()
    own = Link(own=said(1))
    inbound = Link(own=said(2), peer=said(5))
    pairing.dial(own)
    pairing.answer(inbound)
    own.peer = said(4)
    assert pairing.answered(own) == [own]
    assert pairing.current is inbound


def test_crossing_dials_choose_same_connection() -> None:
    n1 = smaller()
    n2 = greater()
    # One object per end and connection: (n1's end, n2's end).
    first = (Link(own=said(1)), Link(peer=said(1)))
    second = (Link(peer=said(1)), Link(own=said(1)))
    n1.dial(first[0])
    n2.dial(second[1])
    second[0].own = said(2)
    assert n1.answer(second[0]) == [first[0]]
    first[1].own = said(2)
    assert n2.answer(first[1]) == []
    second[1].peer = said(2)
    assert n2.answered(second[1]) == [first[1]]
    assert n1.current is second[0]
    assert n2.current is second[1]


def test_new_dial_replaces_healthy_connection() -> None:
    for pairing in (smaller(), greater()):
        old = Link(own=said(1), peer=said(4))
        pairing.answer(old)
        pairing.opened(old)
        assert not pairing.is_stale(said(5)), "the same process lost it and dials again"
        assert not pairing.is_stale(said(1, incarnation=2)), "a restarted process counts from one"
        new = Link(own=said(2), peer=said(5))
        assert pairing.answer(new) == [old]
        assert pairing.current is new


def test_dial_older_than_connection_is_stale() -> None:
    for pairing in (smaller(), greater()):
        link = Link(own=said(1))
        pairing.dial(link)
        link.peer = said(4)
        pairing.answered(link)
        assert pairing.is_stale(said(3))
        pairing.forget(link)
        assert not pairing.is_stale(said(3)), "better than nothing"
