"""Runs `--source-token-command`, and shares its token among the clients of the source.

The command's arguments and output may hold secrets, so no error quotes them.
"""

import atexit
import contextlib
import os
import re
import selectors
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from functools import partial

from distlog.api.login import TOKEN_SIZE_MAX
from distlog.base.display import os_problem
from distlog.client.transport.login import RENEWAL_PART, seconds_left
from distlog.errors import ConfigurationInvalid

COMMAND_FLAG = "--source-token-command"
INTERVAL_S = 60.0
RETRY_PAUSE_S = 5.0
TIMEOUT_S = 8.0
# librdkafka asks for the next token after this part of the lifetime that we report.
REFRESH_PART = 0.8
# A bearer token, as in RFC 6750.  MSK's tokens are not JWTs.
TOKEN = re.compile(rb"(?:Bearer )?([\w.~+/-]+=*)")


class TokenCommand:
    """A command that prints a token, and its last token.  Any thread may use it."""

    def __init__(
        self, command: str, timeout_s: float = TIMEOUT_S, now: Callable[[], float] = time.time
    ) -> None:
        self._command = command
        self._timeout_s = timeout_s
        self._now = now
        self._lock = threading.Lock()
        self._due_at_s = 0.0
        self.token = ""
        # Why the last run failed; "" if it succeeded.
        self.problem = ""

    def current(self, _config: str | None = None) -> tuple[str, float]:
        """Return a token and its expiry, as librdkafka's `oauth_cb`.  Runs the command when due.

        After a failure, returns the last token, which usually is still valid.
        Raises ConfigurationInvalid if the command has never printed a token.
        """
        with self._lock:
            if self._now() >= self._due_at_s:
                self._renew()
            if not self.token:
                raise ConfigurationInvalid(COMMAND_FLAG, self.problem)
            pause_s = max(1.0, self._due_at_s - self._now())
            return self.token, self._now() + pause_s / REFRESH_PART

    def _renew(self) -> None:
        try:
            self.token = self._run()
        except ConfigurationInvalid as error:
            self.problem = error.problem
            pause_s = RETRY_PAUSE_S
        else:
            self.problem = ""
            left_s = seconds_left(self.token, self._now())
            pause_s = min(INTERVAL_S, RENEWAL_PART * left_s) if left_s else INTERVAL_S
        self._due_at_s = self._now() + pause_s

    def _run(self) -> str:
        try:
            status, output = _output_of(shlex.split(self._command) or [""], self._timeout_s)
        except subprocess.TimeoutExpired:
            problem = f"did not end within {self._timeout_s:g} s: run it yourself to see why"
        except (OSError, ValueError) as error:
            cause = os_problem(error)
            problem = f"cannot be started ({cause}): give a program and its arguments, or sh -c '…'"
        else:
            if len(output) > TOKEN_SIZE_MAX:
                problem = f"printed more than {TOKEN_SIZE_MAX} bytes: print only the token"
            elif status != 0:
                problem = f"ended with status {status}: run it yourself to see why"
            elif match := TOKEN.fullmatch(output.strip()):
                return match[1].decode()
            else:
                problem = "printed no token: print only the token, without JSON or quotes"
        raise ConfigurationInvalid(COMMAND_FLAG, problem)


def _output_of(arguments: list[str], timeout_s: float) -> tuple[int | None, bytes]:
    """Return a program's exit status and output.  The status is None if it printed too much."""
    deadline_s = time.monotonic() + timeout_s
    output = b""
    with (
        selectors.DefaultSelector() as selector,
        subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        ) as process,
    ):
        # Python does not wait for librdkafka's thread, which may be here when the process exits.
        kill = atexit.register(partial(_kill, process))
        assert process.stdout
        selector.register(process.stdout, selectors.EVENT_READ)
        try:
            while len(output) <= TOKEN_SIZE_MAX:
                if not selector.select(deadline_s - time.monotonic()):
                    raise subprocess.TimeoutExpired(COMMAND_FLAG, timeout_s)
                chunk = os.read(process.stdout.fileno(), TOKEN_SIZE_MAX)
                if not chunk:
                    return process.wait(deadline_s - time.monotonic()), output
                output += chunk
            return None, output
        finally:
            kill()
            atexit.unregister(kill)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill a running program with its group, because a script usually hangs in a child."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
