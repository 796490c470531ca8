"""Builds the Go program in porcupine/, and has it judge histories."""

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
        self._directory = directory
        self._program = directory / "judge"
        build = ["go", "build", "-buildvcs=false", "-o", self._program]
        subprocess.run(build, cwd=SOURCE, check=True, timeout=BUILD_TIMEOUT_S)

    def verdict(self, history: History, evidence: Path | None = None) -> str:
        """Return Porcupine's verdict.

        Args:
            evidence: A directory that gets the history and its picture, unless the history is
                linearizable.
        """
        picture = self._directory / "picture.html"
        command = [self._program, history.save(self._directory)]
        if evidence:
            command.append(picture)
        verdict = subprocess.check_output(command, text=True, timeout=JUDGE_TIMEOUT_S).strip()
        if verdict != LINEARIZABLE and evidence:
            history.save(evidence)
            shutil.move(picture, evidence / picture.name)
        return verdict
