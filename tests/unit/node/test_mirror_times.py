"""The doctor's sentence about mirror topics that are behind."""

from distlog.node.mirror_times import mirror_problem

MINUTE_MS = 60_000


def test_topic_is_behind_after_30_minutes() -> None:
    times_ms = {"orders": MINUTE_MS, "users": 20 * MINUTE_MS}
    assert mirror_problem(times_ms, 31 * MINUTE_MS) == ""
    problem = mirror_problem(times_ms, 32 * MINUTE_MS)
    assert problem == "1 mirror topic was last caught up 31 minutes ago: 'orders'"


def test_many_topics_share_one_short_sentence() -> None:
    times_ms = {f"t{number}": 1000 - number for number in range(1000)}
    problem = mirror_problem(times_ms, 180 * MINUTE_MS)
    assert problem.startswith(
        "1000 mirror topics were last caught up as long as 3 hours ago: 't999'"
    )
    assert problem.endswith("and 985 more")
