"""The script that declares the messages which the server imports."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PACKAGE = "from distlog.server.kafka.messages"


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        f"{PACKAGE}.elect_leaders import ELECT_LEADERS\n{PACKAGE} import heartbeat as beating\n",
        f"{PACKAGE} import elect_leaders, heartbeat  # not fetch\n",
        f"{PACKAGE} import (\n    elect_leaders,\n    heartbeat,\n)\n",
    ],
)
def test_each_form_of_import_declares_its_messages(code: str, tmp_path: Path) -> None:
    (tmp_path / "proto").mkdir()
    script = shutil.copy(ROOT / "proto" / "kafka_messages.py", tmp_path / "proto")
    package = tmp_path / "distlog" / "server" / "kafka"
    package.mkdir(parents=True)
    (package / "handler.py").write_text(code)
    subprocess.run([sys.executable, script], check=True)
    written = {path.stem for path in (package / "messages").iterdir()}
    assert written == {"__init__", "elect_leaders", "heartbeat"}
