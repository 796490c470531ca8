"""Partial blocks overlap on a slow link, but not on a fast link or at a busy leader."""

import math

import pytest

from distlog.client.producing.pacing import ANSWER_COUNT_MIN, Pacing


def pacing_after(*round_trips_s):
    pacing = Pacing()
    for round_trip_s in round_trips_s:
        for _ in range(ANSWER_COUNT_MIN):
            pacing.answered(round_trip_s)
    return pacing


@pytest.mark.parametrize(
    ("round_trips_s", "in_flight_count", "delay_s"),
    [
        pytest.param((), 2, math.inf, id="new"),
        pytest.param((0.002,), 2, math.inf, id="fast"),
        pytest.param((0.002, 0.5), 2, math.inf, id="fast and busy"),
        pytest.param((0.007,), 3, 0.002, id="zones"),
        pytest.param((0.007,), 4, math.inf, id="zones and many blocks"),
        pytest.param((0.06, 0.1), 20, 0.005, id="far"),
        pytest.param((0.06, 0.5), 2, 0.38, id="far and busy"),
    ],
)
def test_delay_of_next_round(round_trips_s, in_flight_count, delay_s):
    assert pacing_after(*round_trips_s).delay_s(in_flight_count, 0) == pytest.approx(delay_s)


def test_record_after_a_pause_leaves_at_once():
    assert pacing_after(0.06).delay_s(2, 0.01) == 0
