"""Slow disks: ext4 with its journal, on loop devices whose writes take a given time.

    node -> ext4 -> loop device -> a file that FUSE serves -> memory, and a pause

Like a cloud volume, a disk runs writes in parallel, and a flush costs nothing.  Many kernels lack
dm-delay, which would do the same.  The messages are those of Linux's include/uapi/linux/fuse.h.
"""

import ctypes
import errno
import multiprocessing
import os
import signal
import stat
import struct
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support.linux_calls import memfd_create

DISK_SIZE = 3 << 30
# The writes that a disk runs at the same time.
QUEUE_DEPTH = 32
PAGE_SIZE = 4096
WRITE_SIZE_MAX = 1 << 20

GETATTR = 3
OPEN = 14
READ = 15
WRITE = 16
STATFS = 17
INIT = 26
# FORGET, INTERRUPT and BATCH_FORGET.
UNANSWERED = (2, 36, 42)
# fuse_in_header: the opcode and the id.
REQUEST = struct.Struct("=4xIQ24x")
# fuse_read_in and fuse_write_in: the position and the size.
RANGE = struct.Struct("=8xQI20x")
# fuse_out_header: the size, the error and the id.
RESPONSE = struct.Struct("=IiQ")
# FUSE_BIG_WRITES, FUSE_ASYNC_DIO and FUSE_MAX_PAGES.
FEATURES = 1 << 5 | 1 << 15 | 1 << 22
FOPEN_DIRECT_IO = 1
CONSTANT_ANSWERS = {
    # Version 7.31, the features, two limits of the queue, and two limits of a write.
    INIT: struct.pack(
        "=II4xIHHI4xH34x", 7, 31, FEATURES, 128, 128, WRITE_SIZE_MAX, WRITE_SIZE_MAX // PAGE_SIZE
    ),
    # The seconds for which the answer is valid, the inode, its size, its mode and its links.
    GETATTR: struct.pack("=Q8xQQ44xII20x", 86400, 1, DISK_SIZE, stat.S_IFREG | 0o600, 1),
    OPEN: struct.pack("=8xI4x", FOPEN_DIRECT_IO),
    STATFS: struct.pack("=40xI36x", PAGE_SIZE),
}


class Disks(ExitStack):
    """Disks with a common time for a write, which may change at any time."""

    def __init__(self) -> None:
        super().__init__()
        self.write_s = multiprocessing.RawValue("d", 0.0)

    def mount(self, place: Path) -> None:
        """Mount a new disk on a new directory.  It forks, so call it before any thread starts."""
        image = place.with_suffix(".image")
        self._mount_image(image)
        attach = ["losetup", "--find", "--show", "--direct-io=on", "--sector-size=4096", image]
        device = subprocess.check_output(attach, text=True).strip()
        try:
            # Otherwise the kernel writes the empty tables during the first loads.
            eager = "lazy_itable_init=0,lazy_journal_init=0,nodiscard"
            subprocess.run(["mkfs.ext4", "-q", "-N", "50000", "-E", eager, device], check=True)
            place.mkdir()
            subprocess.run(["mount", device, place], check=True)
        finally:
            # The device stays until it is unmounted.
            subprocess.run(["losetup", "--detach", device], check=True)
        self.callback(subprocess.run, ["umount", "--lazy", place])

    def _mount_image(self, image: Path) -> None:
        image.touch()
        with open("/dev/fuse", "r+b", buffering=0) as kernel:
            options = f"fd={kernel.fileno()},rootmode=100000,user_id=0,group_id=0,allow_other"
            library = ctypes.CDLL(None, use_errno=True)
            if library.mount(b"distlog-bench", bytes(image), b"fuse", 0, options.encode()):
                raise SystemExit(f"cannot mount {image}: {os.strerror(ctypes.get_errno())}")
            forking = multiprocessing.get_context("fork")
            server = forking.Process(target=self._serve, args=(kernel.fileno(),))
            server.start()
        self.callback(server.join)
        self.callback(server.kill)
        self.callback(subprocess.run, ["umount", "--lazy", image])

    def _serve(self, kernel: int) -> None:
        """Be the process of one disk, until the benchmark ends."""
        # After Ctrl-C, the benchmark still needs the disk to unmount it.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        memory = memfd_create("disk")
        os.ftruncate(memory, DISK_SIZE)
        for _ in range(QUEUE_DEPTH):
            threading.Thread(target=self._answer_all, args=(kernel, memory), daemon=True).start()
        multiprocessing.parent_process().join()

    def _answer_all(self, kernel: int, memory: int) -> None:
        request = memoryview(bytearray(WRITE_SIZE_MAX + PAGE_SIZE))
        # The read fails when the image is unmounted.
        with suppress(OSError):
            while os.readv(kernel, [request]):
                opcode, request_id = REQUEST.unpack_from(request)
                if opcode not in UNANSWERED:
                    error, body = self._answer(opcode, request[REQUEST.size :], memory)
                    header = RESPONSE.pack(RESPONSE.size + len(body), -error, request_id)
                    os.writev(kernel, [header, body])

    def _answer(self, opcode: int, body: memoryview, memory: int) -> tuple[int, bytes]:
        """Return an error number or 0, and the body of the response."""
        if opcode in CONSTANT_ANSWERS:
            return 0, CONSTANT_ANSWERS[opcode]
        if opcode not in (READ, WRITE):
            return errno.ENOSYS, b""
        position, size = RANGE.unpack_from(body)
        if opcode == READ:
            return 0, os.pread(memory, size, position)
        os.pwrite(memory, body[RANGE.size :][:size], position)
        time.sleep(self.write_s.value)
        return 0, struct.pack("=I4x", size)
