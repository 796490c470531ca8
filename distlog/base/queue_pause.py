"""The setting that pauses a queue.  Nodes, the client and the commands all know it."""

from collections.abc import Mapping

PAUSED = "distlog.pause.enable"


def has_pause(configs: Mapping[str, str]) -> bool:
    """Tell whether the settings of a queue pause it."""
    return configs.get(PAUSED, "").lower() == "true"


def pause_configs(*, is_paused: bool) -> dict[str, str]:
    """Return the settings that pause or resume a queue."""
    return {PAUSED: "true" if is_paused else ""}
