"""Reads the policy from a file at the start, and again whenever the file changes.

    p, alice, orders-*, produce
    g, bob, writers            # empty lines, and lines that begin with #, are ignored

All nodes need the same file, and the operator must keep the files equal.  If a changed file is
invalid, the node keeps the last policy and logs the problem once.  A file without rules is invalid,
too: a full disk or an editor can leave such a file, and everybody could then do everything.
A file that cannot be read is tried again at each check, because the cause may pass.
A change applies once two checks in a row have read the same rules: the first half of a file that is
still being written may hold permissions without their denials.  A file that never rests applies
after CHANGING_COUNT_MAX checks, or its revocations would never count.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress

from distlog.base.texts import decode_text
from distlog.errors import ConfigurationInvalid, InvalidRequest
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import Enforcer, ModelEnforcer, PolicyEnforcer
from distlog.security.files import FileReader, FileStamp, read_whole
from distlog.security.policy import Policy, rule_of
from distlog.security.policy_rows import parse_rows

logger = logging.getLogger(__name__)

POLICY_FLAG = "--acl-policy"
MODEL_FLAG = "--acl-model"
NO_RULE = (
    "has no rule: begin with `p, NAME, *, administer`, or leave the flag out to allow everything "
    "to everybody"
)
CHANGING_COUNT_MAX = 10
# Those of the policy and of the model.
Stamps = tuple[FileStamp | None, FileStamp | None]
Texts = tuple[bytes, str]


class PolicyFile:
    """The policy file, and the file of the operator's model if there is one."""

    def __init__(self, files: FileReader, policy_path: str, model_path: str = "") -> None:
        self._files = files
        self._policy_path = policy_path
        self._model_path = model_path
        # The stamps of the files when they were last parsed, whether they were valid or not.
        self._stamps: Stamps | None = None
        # The lines that the last read has found; see `_rule_lines`.
        self._lines: set[bytes] = set()
        # How many checks in a row have read other lines than the check before.
        self._changing_count = 0
        # The files and the problem that the log has last reported.
        self._reported: tuple[Stamps, str] | None = None
        # The rules and the model in force, without the comments and blanks of the policy file.
        self.content = ""

    def load(self) -> Enforcer:
        """Read the files.

        Raises ConfigurationInvalid, which names the file, the line and the problem.
        """
        self._stamps = self._file_stamps()
        texts = self._read()
        self._lines = _rule_lines(*texts)
        return self._parse(*texts)

    def _parse(self, data: bytes, model: str) -> Enforcer:
        rows = parse_rows(data, POLICY_FLAG, self._policy_path, own_model=bool(self._model_path))
        if not rows:
            raise ConfigurationInvalid(key=POLICY_FLAG, problem=f"{self._policy_path} {NO_RULE}")
        enforcer: Enforcer
        lines = [",".join(row) for _, row in rows]
        if self._model_path:
            enforcer = ModelEnforcer(model, [row for _, row in rows])
            lines.append(model)
        else:
            enforcer = PolicyEnforcer(policy_of(rows, self._policy_path))
            # Only an operator's own model can depend on the order of the rules.
            lines.sort()
        self.content = "\n".join(lines)
        return enforcer

    def refresh(self, authorizer: Authorizer) -> None:
        """Apply the files if they have changed, and seem complete."""
        stamps = self._file_stamps()
        if stamps == self._stamps:
            return
        try:
            texts = self._read()
            if self._should_wait(_rule_lines(*texts)):
                return
            self._changing_count = 0
            self._stamps = stamps
            decider = self._parse(*texts)
        except ConfigurationInvalid as error:
            if self._reported != (stamps, str(error)):
                self._reported = (stamps, str(error))
                logger.error(
                    "the policy file is invalid, so the node keeps the last policy: correct the "
                    "file problem=%s",
                    error,
                )
            return
        self._reported = None
        authorizer.replace(decider)
        logger.info("the policy file was reloaded path=%s", self._policy_path)

    def _should_wait(self, lines: set[bytes]) -> bool:
        """Note what a check has read, and tell whether a writer may still be at work."""
        if lines == self._lines:
            return False
        self._lines = lines
        self._changing_count += 1
        if self._changing_count < CHANGING_COUNT_MAX:
            return True
        logger.warning(
            "the policy file changes at every check, so the node applies it as it is: write "
            "another file, and rename that path=%s",
            self._policy_path,
        )
        return False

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


def _rule_lines(data: bytes, model: str) -> set[bytes]:
    """Return what stays the same if a generator writes a new date, or another order of rules."""
    # A byte-order mark would hide a comment.  `_parse` reports an invalid encoding.
    with suppress(ValueError):
        data = decode_text(data).encode()
    rules = {line for line in data.splitlines() if not line.lstrip().startswith(b"#")}
    return rules | {model.encode()}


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
