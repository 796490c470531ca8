"""The clusters of the system tests."""

from tests.system.conftest import (
    cluster,
    figure,
    make_cluster,
    make_growing,
    pytest_runtest_makereport,
)

__all__ = ["cluster", "figure", "make_cluster", "make_growing", "pytest_runtest_makereport"]
