"""The adapter's hooks leave the pysyncobj of the program that embeds a log as it is."""

import subprocess
import sys

import pytest

PROGRAM = """
import logging, random, sys

import pysyncobj.syncobj as public
from pysyncobj import journal, monotonic
from pysyncobj.dns_resolver import globalDnsResolver

resolver = globalDnsResolver()
resolver._DnsCachingResolver__cacheTime = 7.0

import distlog

with distlog.open(sys.argv[1], durability="os") as log:
    log.produce(b"record")
assert public.createJournal is journal.createJournal
assert public.monotonicTime is monotonic.monotonic
assert public.random is random
assert public.PIPE_NOTIFIER_ENABLED
assert resolver._DnsCachingResolver__cacheTime == 7.0
assert logging.getLogger("pysyncobj").propagate
assert not public.logger.disabled
"""


@pytest.mark.slow
def test_embedded_log_leaves_the_programs_library_alone(tmp_path):
    # Other tests load the last release into this process, and its adapter changes the library.
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], check=True, timeout=60)
