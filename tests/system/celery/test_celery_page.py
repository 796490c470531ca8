"""The Django project of docs/use/celery.md works as written."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.support.paths import ROOT
from tests.system.celery.project import kill

PAGE = (ROOT / "docs" / "use" / "celery.md").read_text("utf-8")
CHORD = """
from celery import chord
from shop.tasks import welcome
print(chord(welcome.s(number) for number in range(20))(welcome.s()).get(60, interval=0.02))
"""


def test_django_example_runs(distlog_broker_url, tmp_path):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    options = {"cwd": tmp_path, "env": {"PATH": path, "SHOP_BROKER": distlog_broker_url}}

    def command(start):
        (line,) = [each for each in PAGE.splitlines() if each.startswith(start)]
        return shlex.split(line.removesuffix("&"))

    def output(arguments):
        finished = subprocess.run(arguments, stdout=subprocess.PIPE, text=True, **options)
        assert finished.returncode == 0, finished.stdout
        return finished.stdout

    output(command("django-admin"))
    for name, text in re.findall(r"^```python\n# (\S+)\n(.*?)^```", PAGE, re.M | re.S):
        with (tmp_path / name).open("a") as file:
            file.write(text)
    output(command("python manage.py migrate"))
    with ExitStack() as stack:
        worker = command("celery -A shop worker")
        stack.callback(kill, subprocess.Popen(worker, start_new_session=True, **options))
        assert f"```text\n{output(command('python manage.py shell'))}```" in PAGE
        assert output(["python", "manage.py", "shell", "-c", CHORD]).count("Welcome") == 21
    assert "1 passed" in output(["pytest", "-p", "no:schemathesis", "test_welcome.py"])
