"""What a node reports while it replaces its state by a copied checkpoint."""

import pytest

from tests.simulation.short_journals import copies_of, left_behind, simulated
from tests.support.running import run_by
from tests.unit.node.monitoring.nodes import Monitored


@pytest.mark.slow
@run_by(simulated)
async def test_pages_answer_without_the_closed_state(cluster):
    _, away = await left_behind(cluster)
    await away.start()
    node = Monitored(cluster, away.name)
    pages = []
    swap_state = away.node._swap_state

    def swap_and_ask(*arguments):
        swapped = swap_state(*arguments)
        pages.append((node.samples(), node.status()))
        return swapped

    away.node._swap_state = swap_and_ask
    has_copied = await cluster.wait_until(lambda: copies_of(away) == 1, "a copy is finished")
    assert has_copied, cluster.failures

    ((samples, status),) = pages
    assert samples["distlog_ready"] == [({}, 0)]
    assert samples["distlog_read_records_total"] == [({}, 0)]
    assert "distlog_topics" not in samples
    assert status["role"] == "copying"
    assert status["topics"] == []
    assert node.value("distlog_topics") == 2
