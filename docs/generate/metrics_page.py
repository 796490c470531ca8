"""Write docs/operate/metrics.md: `make metrics`."""

from pathlib import Path

from distlog.node.monitoring.metrics import document

PAGE = Path(__file__).parents[1] / "operate" / "metrics.md"


def written() -> str:
    """Return the expected text of the page."""
    return "\n".join(document()) + "\n"


if __name__ == "__main__":
    PAGE.write_text(written(), "utf-8")
