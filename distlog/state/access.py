"""The user table, and the encoding of policy rules and users in entries and in the checkpoint.

    rules     rule_count u32; for each rule: kind u8, then its texts: size u16, UTF-8

Numbers are little-endian (docs/change/formats.md).  A permission is kind 1 with subject, topic and
action.  A role membership is kind 2 with subject and role.  A denial is kind 3 with the texts of a
permission.  An unknown kind comes from a newer version, and stops the node.
"""

import struct
from collections.abc import Iterable, Sequence

from distlog.errors import DistlogError, EntryUnknown, InvalidRequest, UserNotFound
from distlog.security.passwords import Credential, Mechanism
from distlog.security.policy import Denial, Permission, RoleMembership, Rule
from distlog.security.users import USER_COUNT_MAX, StoredUser, problem_of_user
from distlog.state.fields import BYTES_SIZE, FieldReader, encode_text

RULE_COUNT = struct.Struct("<I")
KIND = struct.Struct("<B")
TEXT_SIZE = struct.Struct("<H")
RULE_CLASSES: dict[int, type[Rule]] = {1: Permission, 2: RoleMembership, 3: Denial}
RULE_KINDS = {rule_class: kind for kind, rule_class in RULE_CLASSES.items()}


def encode_rules(rules: Sequence[Rule]) -> bytes:
    """Encode rules for an entry or the checkpoint."""
    parts = [RULE_COUNT.pack(len(rules))]
    for rule in rules:
        parts.append(KIND.pack(RULE_KINDS[type(rule)]))
        for field in rule.__match_args__:
            data = getattr(rule, field).encode()
            parts += (TEXT_SIZE.pack(len(data)), data)
    return b"".join(parts)


def decode_rules(data: bytes, position: int) -> tuple[tuple[Rule, ...], int]:
    """Return the rules that begin at `position`, and where they end.

    Raises EntryUnknown for a kind of a newer version, and struct.error or ValueError for malformed
    data.
    """
    (count,) = RULE_COUNT.unpack_from(data, position)
    position += RULE_COUNT.size
    if count > len(data):
        raise ValueError(f"{count} rules")
    rules: list[Rule] = []
    for _ in range(count):
        (kind,) = KIND.unpack_from(data, position)
        position += KIND.size
        rule_class = RULE_CLASSES.get(kind)
        if rule_class is None:
            raise EntryUnknown(found=f"a rule of kind {kind}")
        texts = []
        for _ in rule_class.__match_args__:
            (size,) = TEXT_SIZE.unpack_from(data, position)
            position += TEXT_SIZE.size
            if position + size > len(data):
                raise ValueError("it ends within a rule")
            texts.append(data[position : position + size].decode())
            position += size
        rules.append(rule_class(*texts))
    return tuple(rules), position


def encode_change(added: Sequence[Rule], removed: Sequence[Rule]) -> bytes:
    """Return the body of a command that changes the policy."""
    return encode_rules(added) + encode_rules(removed)


def decode_change(body: bytes) -> tuple[tuple[Rule, ...], tuple[Rule, ...]]:
    """Return the added and the removed rules of a policy change.

    Raises the errors of `decode_rules`.
    """
    added, end = decode_rules(body, 0)
    removed, end = decode_rules(body, end)
    if end != len(body):
        raise ValueError("bytes after the last rule")
    return added, removed


# --- Users ----------------------------------------------------------------------------------------
#
# The replicated table of users, and its encoding in entries and in the checkpoint.
#
#     user          name; then credential_count u8 and the credentials
#     credential    mechanism u8, iterations u32, salt, stored key, server key
#
# Texts and byte strings are encoded as for consumer groups (docs/change/formats.md).
# Passwords are never stored.


CREDENTIAL_COUNT = struct.Struct("<B")
# mechanism, iterations; then salt, stored key and server key
CREDENTIAL_HEAD = struct.Struct("<BI")


def encode_user(user: StoredUser) -> bytes:
    parts = [encode_text(user.name), CREDENTIAL_COUNT.pack(len(user.credentials))]
    for each in user.credentials:
        parts.append(CREDENTIAL_HEAD.pack(each.mechanism, each.iterations))
        for data in (each.salt, each.stored_key, each.server_key):
            parts += (BYTES_SIZE.pack(len(data)), data)
    return b"".join(parts)


def decode_user(data: bytes) -> StoredUser:
    """Decode a user.  Raises struct.error or ValueError for malformed data."""
    fields = FieldReader(data)
    name = fields.text()
    credentials = []
    for _ in range(*fields.unpack(CREDENTIAL_COUNT)):
        mechanism, iterations = fields.unpack(CREDENTIAL_HEAD)
        keys = fields.data(), fields.data(), fields.data()
        credentials.append(Credential(Mechanism(mechanism), iterations, *keys))
    fields.finish()
    return StoredUser(name, tuple(credentials))


class UserTable:
    """All users, in the order in which they were added."""

    def __init__(self) -> None:
        self._users: dict[str, StoredUser] = {}
        # The encoded users, ready for the checkpoint.
        self._rows: dict[str, bytes] = {}

    def restore(self, rows: Iterable[bytes]) -> None:
        """Fill an empty table from the result of `rows()`.

        Raises struct.error or ValueError for a malformed row.
        """
        for row in rows:
            self.put(decode_user(row))

    def __len__(self) -> int:
        return len(self._users)

    def rows(self) -> list[bytes]:
        return list(self._rows.values())

    def all(self) -> list[StoredUser]:
        return list(self._users.values())

    def find(self, name: str) -> StoredUser | None:
        return self._users.get(name)

    def check_set(self, user: StoredUser) -> DistlogError | None:
        """Return an error if these credentials cannot be set, else None."""
        if problem := problem_of_user(user):
            return InvalidRequest("user", problem)
        if user.name not in self._users and len(self._users) >= USER_COUNT_MAX:
            problem = (
                f"a cluster has at most {USER_COUNT_MAX} users: remove some with "
                "`distlog user remove`"
            )
            return InvalidRequest("user", problem)
        return None

    def check_remove(self, name: str, mechanisms: Sequence[Mechanism]) -> DistlogError | None:
        """Return an error if the user or one of these credentials does not exist, else None."""
        found = self._users.get(name)
        if found is None or any(found.credential(each) is None for each in mechanisms):
            return UserNotFound(name)
        return None

    # --- Changes: call these only after `check_...` has returned None ---

    def set(self, user: StoredUser) -> None:
        """Add a user, or replace its credentials for the mechanisms that `user` has."""
        found = self._users.get(user.name)
        self.put(user if found is None else found.changed(user.credentials))

    def remove(self, name: str, mechanisms: tuple[Mechanism, ...]) -> None:
        """Remove a user's credentials for `mechanisms`, or all if it is empty.

        A user with no credentials left is removed.
        """
        left = self._users[name].without(mechanisms) if mechanisms else None
        if left is None:
            del self._users[name], self._rows[name]
        else:
            self.put(left)

    def put(self, user: StoredUser) -> None:
        """Add a user, or replace all its credentials."""
        self._users[user.name] = user
        self._rows[user.name] = encode_user(user)
