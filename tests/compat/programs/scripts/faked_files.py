"""Tests that give their application fake files, and use the fixtures."""

from unittest import mock  # noqa: TID253

from distlog import SyncClient


def place_order(node):
    node.restart(*node.names)
    with SyncClient(node.address) as log:
        assert log.produce(node.topic, b"tea") == 0
    assert node.leader in node.names


def test_fake_files_come_first(fs, distlog):
    place_order(distlog)


def test_fake_files_come_last(distlog, fs):
    place_order(distlog)


@mock.patch("builtins.open", mock.mock_open(read_data="retries = 3"))
def test_mock_open(distlog):
    place_order(distlog)
