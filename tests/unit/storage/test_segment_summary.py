"""A summary answers as a list of sizes and times would."""

from random import Random

import pytest

from distlog.storage.segment_summary import SegmentSummary


@pytest.mark.seeds(8)
def test_summary_matches_lists(seed: int) -> None:
    random = Random(seed)
    summary = SegmentSummary()
    sizes: list[int] = []
    times: list[int] = []
    for step in range(700):
        sizes.append(random.randrange(100))
        times.append(step if random.random() < 0.95 else random.randrange(1000))
        summary.append(sizes[-1], times[-1])
        number = random.randrange(len(times))
        lowered_ms = random.randrange(1000)
        summary.lower(number, lowered_ms)
        times[number] = min(times[number], lowered_ms)
        assert summary.size_from(number) == sum(sizes[number:])
        numbers = range(number, random.randint(number, len(times)))
        wanted_ms = random.choice(times)
        expected = [each for each in numbers if times[each] >= wanted_ms]
        assert list(summary.reaching(wanted_ms, numbers)) == expected
        if random.random() < 0.02:
            count = min(len(times), random.randrange(12))
            summary = summary.without_first(count)
            del sizes[:count], times[:count]
