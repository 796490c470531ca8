"""The shared schedule with django-celery-beat."""

import os
import subprocess
import sys

from tests.applications.installing import DJANGO_CELERY_BEAT, PROGRAMS, beside_distlog


def test_beats_share_the_rows(distlog_broker_url, monkeypatch):
    packages = beside_distlog("django-celery-beat", DJANGO_CELERY_BEAT)
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)
    command = [sys.executable, PROGRAMS / "django_beats.py", distlog_broker_url]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
