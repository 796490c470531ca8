"""Makes SIGTERM end a command like Ctrl-C, even if the command is process 1 of a container.

Linux ignores signals to process 1 unless it has a handler, and Python has no handler for SIGTERM.
`docker stop` would wait for ten seconds and then kill the command.
"""

import os
import signal
from types import FrameType

from distlog.cli.common.streams import WholeWriter

# The exit codes that a shell reports for a process that SIGINT or SIGTERM ended.
EXIT_INTERRUPTED = 130
EXIT_TERMINATED = 143
# After SIGTERM a command waits this long for output that blocks.
OUTPUT_TIMEOUT_S = 2.0


def exit_on_signals() -> None:
    """Let SIGTERM and SIGINT end a starting node at once.

    The node installs its own handlers before it opens a file.

    These handlers exit instead of raising an exception, because an interrupted library might
    swallow the exception, or go on to start the node.
    """
    signal.signal(signal.SIGINT, lambda *_: os._exit(EXIT_INTERRUPTED))
    signal.signal(signal.SIGTERM, lambda *_: os._exit(EXIT_TERMINATED))


class TerminationFlag:
    """Remembers whether SIGTERM came."""

    def __init__(self) -> None:
        self.has_come = False

    def listen(self) -> None:
        """Treat SIGTERM as Ctrl-C from now on."""
        signal.signal(signal.SIGTERM, self._interrupt)
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            # A script started the command in the background, so Ctrl-C is not meant for it.
            # Block SIGINT instead of ignoring it.  asyncio then installs its SIGINT handler, which
            # `_interrupt` calls for SIGTERM.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            signal.signal(signal.SIGINT, signal.default_int_handler)

    def finish(self, code: int) -> int:
        """Return the exit code of a command that ended with `code`.

        Until Python removes its handlers, SIGTERM and SIGINT now end the process at once with that
        code.  An exception from a handler would be printed as a traceback.
        """
        if self.has_come and code == EXIT_INTERRUPTED:
            code = EXIT_TERMINATED
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: os._exit(code))
        signal.setitimer(signal.ITIMER_REAL, 0)
        return code

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        self.has_come = True
        signal.signal(signal.SIGALRM, _give_up_output)
        signal.setitimer(signal.ITIMER_REAL, OUTPUT_TIMEOUT_S, OUTPUT_TIMEOUT_S)
        interrupt = signal.getsignal(signal.SIGINT)
        if callable(interrupt):
            interrupt(signal.SIGINT, frame)
        else:
            raise KeyboardInterrupt


def _give_up_output(number: int, frame: FrameType | None) -> None:
    """Interrupt a write that blocks.

    asyncio only cancels the command's task, which takes effect when the task awaits.
    """
    if frame is not None and frame.f_code is WholeWriter.write.__code__:
        raise KeyboardInterrupt
