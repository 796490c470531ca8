"""Remedies for faults in a data directory: a sentence each, with the command to type, if any."""

import os
import shlex

from distlog.cli.offline.inspect_records import records_command
from distlog.offline.stopped_node import DirectorySurvey
from distlog.storage.invariants import Fault, Invariant
from distlog.storage.log_mark import MARK_NAME
from distlog.storage.segment_files import INDEX

# Faults that affect the whole data directory.
WHOLE = {
    Invariant.IDENTITY_FITS,
    Invariant.CHECKPOINT_READABLE,
    Invariant.JOURNAL_CHAIN,
    Invariant.JOURNAL_FITS,
    Invariant.JOURNAL_LATEST,
    Invariant.ENTRY_READABLE,
    Invariant.PROVENANCE,
}
# Faults that an older copy of the data directory or the journal directory can cause.
MISMATCHES = {Invariant.JOURNAL_CHAIN, Invariant.JOURNAL_FITS, Invariant.JOURNAL_LATEST}
DIFFERENT = "one of the two has changed after it was written: verify each of them alone"


def remedy_of(fault: Fault, directory_survey: DirectorySurvey) -> str:
    """Return the remedy for a fault of a directory."""
    if fault.invariant == Invariant.IDENTITY_READABLE:
        return (
            "do what the fault says, then verify again: the rest of the directory was not checked"
        )
    if fault.invariant == Invariant.JOURNAL_PAIRED:
        return "do what the fault says, then verify again"
    if directory_survey.is_switching:
        return "start the node, which completes its copy. Then stop it, and verify again"
    is_in_mark = fault.invariant == Invariant.MARK_FITS and fault.path.endswith(f"/{MARK_NAME}")
    if fault.invariant == Invariant.MARK_READABLE or is_in_mark:
        return "start the node: it does not need the mark, and writes it again"
    if fault.path.endswith(INDEX) and not _is_legacy(directory_survey):
        return _index(fault)
    if fault.invariant == Invariant.READABLE:
        return (
            "the disk cannot read this file (dmesg shows what the kernel reports): copy the "
            f"directory to another disk, then: {_restore(fault, directory_survey)}"
        )
    return _restore(fault, directory_survey)


def _index(fault: Fault) -> str:
    if fault.invariant == Invariant.FILE_PRESENT:
        return "start the node: it writes the index again from the store"
    return (
        f"rm {shlex.quote(fault.path)} and start the node: it writes the index again from the store"
    )


def _restore(fault: Fault, directory_survey: DirectorySurvey) -> str:
    directory = directory_survey.directory
    remedy = _replace(fault, directory_survey)
    if directory is not None and directory.is_split and fault.invariant in MISMATCHES:
        return (
            "if the data directory or the journal directory is an older copy, mount the latest "
            f"one. Otherwise {remedy}"
        )
    return remedy


def _replace(fault: Fault, directory_survey: DirectorySurvey) -> str:
    directory = directory_survey.directory
    if directory is None:
        what = "directory" if _is_legacy(directory_survey) else "segment's three files"
        return f"restore the {what} from a copy; until then, only the undamaged parts are readable"
    members = {directory.node_id, *(directory.voters or {})}
    checkpoint = directory_survey.checkpoint
    if checkpoint is not None and checkpoint.configuration.raft_index > 1:
        members = {directory.node_id, *checkpoint.configuration.members}
    if len(members) < 2:
        return _without_copy(fault, directory_survey)
    is_partition = fault.path.startswith(directory.topics_path + "/")
    _, suffix = os.path.splitext(fault.path)
    if fault.invariant in WHOLE or not is_partition or not suffix:
        return (
            "do not start this node as it is, because it may have lost entries that it "
            "acknowledged: let the node come back as a new member, distlog cluster rejoin "
            f"--data-dir {shlex.quote(directory_survey.path)}"
        )
    if _is_sealed(fault, directory_survey):
        return (
            "start the node: it continues without this segment and copies it from another member; "
            "`distlog cluster status` shows the progress"
        )
    stem = os.path.splitext(os.path.relpath(fault.path, directory_survey.path))[0]
    folder = shlex.quote(os.path.dirname(fault.path))
    return (
        "another member has the same bytes: stop one, verify its directory, and while this node "
        f"is stopped, too: cp --backup OTHER_DATA_DIR/{stem}.* {folder}/"
    )


def _without_copy(fault: Fault, directory_survey: DirectorySurvey) -> str:
    """Return the remedy for the only node of a cluster, which must keep the intact records."""
    path = shlex.quote(directory_survey.path)
    journal = directory_survey.journal
    if fault.invariant == Invariant.JOURNAL_LATEST:
        return (
            "no other node has a copy. Continue from the journal's end, and set later records "
            f"aside: distlog recover --force-new-cluster --data-dir {path}"
        )
    if journal is not None and fault in journal.faults and directory_survey.checkpoint is not None:
        return (
            "no other node has a copy. Continue from the checkpoint, and set later records aside: "
            f"distlog recover --force-new-cluster --without-journal --data-dir {path}"
        )
    return (
        "restore the data directory from a backup, to a new place: no other node has a copy. "
        f"Keep this one, which may have later records: {records_command(directory_survey.path)}"
    )


def _is_sealed(fault: Fault, directory_survey: DirectorySurvey) -> bool:
    """Tell whether a fault is in a segment that the node no longer writes to."""
    folder, _, name = fault.path.rpartition("/")
    known = directory_survey.checkpoint.marks() if directory_survey.checkpoint is not None else {}
    marks = {f"{log_id:020d}": mark for log_id, mark in known.items()}
    mark = marks.get(folder.rpartition("/")[2])
    digits = os.path.splitext(name)[0]
    return mark is not None and digits.isdecimal() and int(digits) < mark.segment_base_offset


def _is_legacy(directory_survey: DirectorySurvey) -> bool:
    return any(partition.log.is_legacy for partition in directory_survey.partitions)
