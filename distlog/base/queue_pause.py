"""The setting that pauses a queue.  Nodes, the client and the commands all know it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from distlog.errors import InvalidRequest, UpgradeNeeded, causes

PAUSED = "distlog.pause.enable"
# The feature's name in UpgradeNeeded.
PAUSE_FEATURE = "Pauses of queues (for now, stop the workers instead)"


def has_pause(configs: Mapping[str, str]) -> bool:
    """Tell whether the settings of a queue pause it."""
    return configs.get(PAUSED, "").lower() == "true"


@contextlib.contextmanager
def pause_configs(*, is_paused: bool) -> Iterator[dict[str, str]]:
    """Yield the settings that pause or resume a queue, for the body to send to the leader.

    An older leader refuses the setting's name.  A pause then raises UpgradeNeeded.  Resuming
    succeeds, because no queue of such a cluster is paused.
    """
    try:
        yield {PAUSED: "true" if is_paused else ""}
    except InvalidRequest as error:
        if error.cause != causes.SETTING_UNKNOWN:
            raise
        if is_paused:
            raise UpgradeNeeded(PAUSE_FEATURE, "the leader (an older version)") from None
