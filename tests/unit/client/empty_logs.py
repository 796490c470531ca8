"""Empty logs for fixtures: an embedded one, and one whose calls a follower relays."""

import pytest

import distlog
from tests.support.hidden_nodes import emptied_entry

EMPTY_LOGS = ("embedded", pytest.param("follower", marks=pytest.mark.slow))


def open_empty_log(request):
    """Open the log that the fixture's parameter names.  `with` gives its SyncClient."""
    if request.param == "embedded":
        return distlog.open(request.getfixturevalue("tmp_path") / "log", durability="os")
    return distlog.SyncClient(emptied_entry(request, "follower"))
