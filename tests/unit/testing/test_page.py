"""The tests in docs/use/recipes.md run as written."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs" / "use" / "recipes.md"
SECTION = PAGE.read_text("utf-8").partition("\n## Tests with real nodes\n")[2]
PROGRAMS = re.findall(r"^```python\n(.*?)^```", SECTION, re.M | re.S)

# pytest collects the tests that they define.
for program in PROGRAMS:
    exec(program)


def test_every_program_on_the_page_is_a_test() -> None:
    expected = {
        "test_a_greeting_arrives",
        "test_an_order_is_sent",
        "test_a_failover_loses_nothing",
        "OrdersTest",
    }
    assert expected <= globals().keys()
    assert len(PROGRAMS) == len(expected)
