"""Builds the Go program in porcupine/, and has it judge histories."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from tests.linearizable.history import History

SOURCE = Path(__file__).with_name("porcupine")
BUILD_TIMEOUT_S = 300
# The program gives up earlier by itself, with the verdict "Unknown".
JUDGE_TIMEOUT_S = 120
# Porcupine's verdicts.
LINEARIZABLE = "Ok"
ILLEGAL = "Illegal"


class Judge:
    def __init__(self, directory: Path) -> None:
        """Build the program in `directory`."""
        self._program = directory / "judge"
        self._scratch = directory / "history.json"
        build = ["go", "build", "-buildvcs=false", "-o", self._program]
        subprocess.run(build, cwd=SOURCE, check=True, timeout=BUILD_TIMEOUT_S)

    def verdict(self, history: History, evidence: Path | None = None) -> str:
        """Return Porcupine's verdict.

        Args:
            evidence: A directory that gets the history and its picture, unless the history is
                linearizable.
        """
        # `dataclasses.asdict` would take longer than the check.
        text = json.dumps(history, default=vars)
        self._scratch.write_text(text)
        picture = self._scratch.with_name("picture.html")
        command = [self._program, self._scratch, *([picture] if evidence else [])]
        output = subprocess.check_output(command, text=True, timeout=JUDGE_TIMEOUT_S)
        verdict = output.strip()
        if verdict != LINEARIZABLE and evidence:
            evidence.mkdir(parents=True, exist_ok=True)
            for file in self._scratch, picture:
                shutil.move(file, evidence / file.name)
        return verdict
