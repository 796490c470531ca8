"""Addresses as text, and back."""

import pytest

from distlog.base.addresses import address_text, far_end_text, host_and_port


@pytest.mark.parametrize("text", ["", "h", "h:", ":1", "h:0", "h:65536", "h:x"])
def test_invalid_address_parses_to_none(text: str) -> None:
    assert host_and_port(text) is None


@pytest.mark.parametrize(("host", "text"), [("h.example", "h.example:1"), ("::1", "[::1]:1")])
def test_address_round_trips(host: str, text: str) -> None:
    assert address_text(host, 1) == text
    assert host_and_port(text) == (host, 1)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (("10.0.0.1", 7), "10.0.0.1:7"),
        (("::1", 7, 0, 0), "[::1]:7"),
        (("::ffff:10.0.0.1", 7, 0, 0), "10.0.0.1:7"),
        (None, "an unknown address"),
    ],
)
def test_peer_address_is_logged_in_typable_form(name: tuple[object, ...] | None, text: str) -> None:
    assert far_end_text(name) == text
