"""The directories that tests read."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
# Files that released versions wrote.
DATA = ROOT / "tests" / "compat" / "data"
