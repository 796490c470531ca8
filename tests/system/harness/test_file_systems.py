"""The tests' file systems go away, whatever concurrent tests do."""

import os
import subprocess

from tests.support.own_network import UNSHARE, needs_own_network
from tests.system.file_systems import MIB


@needs_own_network
def test_copy_in_another_namespace_keeps_no_disk_busy(disks):
    below = disks.ext4(40 * MIB)
    disks.ext4(20 * MIB, below=below)
    command = [*UNSHARE, "sh", "-c", "echo copied && cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as neighbour:
        assert neighbour.stdout.readline() == b"copied\n"
        disks.close()
    assert not os.path.ismount(below.place)
