"""Reads the policy from a file at the start, and again whenever the file changes.

    p, alice, orders-*, produce
    g, bob, writers

All nodes need the same file, and the operator must keep the files equal.  If a changed file is
invalid, the node keeps the last policy and logs the problem once.  A file without rules is invalid,
too: a full disk or an editor can leave such a file, and everybody could then do everything.
A file that cannot be read is tried again at each check, because the cause may pass.
A change applies once two checks in a row have read the same rules, so that a quick writer causes no
refusals.  A file that never rests applies after CHANGING_COUNT_MAX checks, or its revocations would
never count.

A file counts as complete at the start, after SIGHUP, and if a rename has put it there.
policy_versions.py says what holds after a change in place.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress

from distlog.base.display import names_text
from distlog.base.texts import decode_text
from distlog.errors import ConfigurationInvalid, InvalidRequest
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import Enforcer, ModelEnforcer, PolicyEnforcer
from distlog.security.files import FileReader, FileStamp, read_whole
from distlog.security.policy import Policy, rule_of
from distlog.security.policy_rows import parse_rows
from distlog.security.policy_versions import PolicyVersion

logger = logging.getLogger(__name__)

POLICY_FLAG = "--acl-policy"
MODEL_FLAG = "--acl-model"
NO_RULE = (
    "has no ACL rule: begin with `p, NAME, *, administer`, or leave the flag out to allow "
    "everything to everybody"
)
CHANGING_COUNT_MAX = 10
# After this many checks without a change, one each second, the permissions of a file apply.
RESTING_COUNT = 60
# Those of the policy and of the model.
Stamps = tuple[FileStamp | None, FileStamp | None]
Texts = tuple[bytes, str]
Lines = tuple[set[bytes], str]
RELOADED = "the policy file was reloaded path=%s"
INVALID = (
    "the policy file is invalid, so the node keeps the last policy: correct the file problem=%s"
)
OVERWRITTEN = (
    "the policy file was changed in place: revocations apply now, and new permissions after a "
    "minute without a change, or after SIGHUP path=%s"
)
DENIALS_KEPT = (
    "denials have vanished from the policy file, but still apply, because the file may be "
    "incomplete: if it is complete, send SIGHUP, or replace it by a rename path=%s rows=%s"
)


class PolicyFile:
    """The policy file, and the file of the operator's model if there is one."""

    def __init__(self, files: FileReader, policy_path: str, model_path: str = "") -> None:
        self._files = files
        self._policy_path = policy_path
        self._model_path = model_path
        # The version in force; None until `load`.
        self._version: PolicyVersion | None = None
        # The stamps of the files when they were last parsed, whether they were valid or not.
        self._stamps: Stamps | None = None
        # The stamps and the lines that the last check has found; see `_rule_lines`.
        self._seen_stamps: Stamps = (None, None)
        self._lines: Lines = (set(), "")
        # Whether the policy file and the model's file were complete when they last changed.
        self._are_complete = [True, True]
        # How many checks in a row have read other lines than the check before.
        self._changing_count = 0
        # How many checks in a row have read the lines of `_version`.
        self._resting_count = 0
        # The files and the problem that the log has last reported; None while they are valid.
        self._reported: tuple[Stamps, str] | None = None

    @property
    def content(self) -> str:
        """The newest valid rules and model, without the comments and blanks of the policy file."""
        assert self._version is not None, "the files are loaded"
        lines = [",".join(row) for row in self._version.rows]
        model = self._version.model
        # Only an operator's own model can depend on the order of the rules.
        return "\n".join(sorted(lines) if model is None else [*lines, model])

    @property
    def kept_count(self) -> int:
        """How many rows still deny, although they have vanished from the file."""
        return 0 if self._version is None else len(self._version.kept_rows)

    def load(self) -> Enforcer:
        """Read the files, and take them as complete.

        Raises ConfigurationInvalid, which names the file, the line and the problem.
        """
        stamps = self._file_stamps()
        texts = self._read()
        self._version = self._parse(*texts)
        self._stamps = stamps
        self._seen_stamps = stamps
        self._lines = _rule_lines(*texts)
        self._are_complete = [True, True]
        self._changing_count = 0
        self._reported = None
        return self._version.enforcer

    def _parse(self, data: bytes, model: str) -> PolicyVersion:
        rows = parse_rows(data, POLICY_FLAG, self._policy_path, own_model=bool(self._model_path))
        if not rows:
            raise ConfigurationInvalid(key=POLICY_FLAG, problem=f"{self._policy_path} {NO_RULE}")
        values = tuple(tuple(row) for _, row in rows)
        if self._model_path:
            return PolicyVersion(values, model, ModelEnforcer(model, values))
        return PolicyVersion(values, None, PolicyEnforcer(policy_of(rows, self._policy_path)))

    def reload(self, authorizer: Authorizer) -> None:
        """Apply the files now, because the operator says that they are complete."""
        try:
            authorizer.replace(self.load())
        except ConfigurationInvalid as error:
            logger.error(INVALID, error)
        else:
            logger.info(RELOADED, self._policy_path)

    def refresh(self, authorizer: Authorizer) -> None:
        """Check the files, and apply what is due.  Call this once a second."""
        stamps = self._file_stamps()
        try:
            if stamps != self._stamps:
                self._read_change(stamps, authorizer)
        except ConfigurationInvalid as error:
            if self._reported != (stamps, str(error)):
                self._reported = (stamps, str(error))
                logger.error(INVALID, error)
        if self._changing_count or self._reported:
            self._resting_count = 0
        else:
            self._rest(authorizer)

    def _read_change(self, stamps: Stamps, authorizer: Authorizer) -> None:
        """Read files that have a new stamp, and apply them unless a writer may be at work."""
        self._stamps = None
        if None in stamps[: 2 if self._model_path else 1]:
            # A file that appears later may be created in place.
            self._seen_stamps = stamps
        texts = self._read()
        if self._note_change(stamps, _rule_lines(*texts)) and self._should_wait():
            return
        self._changing_count = 0
        self._stamps = stamps
        old = self._version
        assert old is not None, "the files are loaded"
        version = self._parse(*texts)
        if not all(self._are_complete):
            is_same = (set(version.rows), version.model) == (set(old.rows), old.model)
            version = version.after(old)
            if is_same and old.previous is None:
                version = version.rested()
        authorizer.replace(version.decider())
        self._version = version
        self._reported = None
        if version.previous is None:
            logger.info(RELOADED, self._policy_path)
        else:
            logger.info(OVERWRITTEN, self._policy_path)
        if version.kept_rows and version.kept_rows != old.kept_rows:
            rows = names_text([", ".join(row) for row in version.kept_rows])
            logger.warning(DENIALS_KEPT, self._policy_path, rows)

    def _note_change(self, stamps: Stamps, lines: Lines) -> bool:
        """Note how each file has changed since the last check.  Tell whether its lines have."""
        for number, (old, new) in enumerate(zip(self._seen_stamps, stamps, strict=True)):
            if old and new and old.inode != new.inode:
                self._are_complete[number] = True
            elif lines[number] != self._lines[number]:
                self._are_complete[number] = False
        has_changed = lines != self._lines
        self._seen_stamps = stamps
        self._lines = lines
        if has_changed:
            self._resting_count = 0
        return has_changed

    def _should_wait(self) -> bool:
        """Count a check that has read new lines, and tell whether to wait for the next one."""
        self._changing_count += 1
        if self._changing_count < CHANGING_COUNT_MAX:
            return True
        logger.warning(
            "the policy file changes at every check, so the node applies it as it is: write "
            "another file, and rename that path=%s",
            self._policy_path,
        )
        return False

    def _rest(self, authorizer: Authorizer) -> None:
        """Count a check without a change.  After enough of them, new permissions apply."""
        if self._version is None or self._version.previous is None:
            return
        self._resting_count += 1
        if self._resting_count >= RESTING_COUNT:
            self._version = self._version.rested()
            # A model has no denials that could have vanished.
            self._are_complete[1] = True
            authorizer.replace(self._version.decider())
            logger.info(RELOADED, self._policy_path)

    def _file_stamps(self) -> Stamps:
        return (
            self._files.stamp(self._policy_path),
            self._files.stamp(self._model_path) if self._model_path else None,
        )

    def _read(self) -> Texts:
        data = read_whole(self._files, POLICY_FLAG, self._policy_path).data
        return data, self._read_model() if self._model_path else ""

    def _read_model(self) -> str:
        try:
            return decode_text(read_whole(self._files, MODEL_FLAG, self._model_path).data)
        except ValueError as error:
            raise ConfigurationInvalid(MODEL_FLAG, f"{self._model_path}: {error}") from None


def _rule_lines(data: bytes, model: str) -> Lines:
    """Return what stays the same if a generator writes a new date, or another order of rules."""
    # A byte-order mark would hide a comment.  `_parse` reports an invalid encoding.
    with suppress(ValueError):
        data = decode_text(data).encode()
    rules = {line for line in data.splitlines() if not line.lstrip().startswith(b"#")}
    return rules, model


def policy_of(rows: Sequence[tuple[int, Sequence[str]]], path: str) -> Policy:
    """Return the policy of these rows.  Raises ConfigurationInvalid."""
    rules = []
    for number, row in rows:
        try:
            rules.append(rule_of(row))
        except InvalidRequest as error:
            problem = f"{path}, line {number}: {error.problem}"
            raise ConfigurationInvalid(key=POLICY_FLAG, problem=problem) from error
    policy = Policy(rules)
    # Unlike a replicated policy, the file need not let anybody change the rules: an operator can
    # always edit it.
    if policy.structure_problem:
        raise ConfigurationInvalid(key=POLICY_FLAG, problem=f"{path}: {policy.structure_problem}")
    return policy
