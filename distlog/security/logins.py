"""Checks users with passwords, for Kafka clients and for gRPC.

The users are part of the replicated state.

    SCRAM        ServerExchange: a few hashes, at once
    a password   cached? -> yes: one hash          no: PBKDF2 in a worker, one after the other

Before a node refuses a login, it asks the leader for the present users, so that no login fails
because the node is behind.  The node caches a correct password until the user changes.  The cache
holds a hash, made with a key that only this process has.  A wrong password is answered with a
delay.

`tokens.py` checks tokens.  `is_current` tells whether a login by password or by token still holds.
"""

from __future__ import annotations

import asyncio
import hmac
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from distlog.base.concurrency import shielded
from distlog.base.listeners import Listeners
from distlog.base.runtime import Clock, SystemClock, Worker
from distlog.base.tasks import Tasks, left_to_caller
from distlog.errors import DistlogError, NoLeader, NotAuthenticated, Overloaded
from distlog.security.passwords import (
    ITERATIONS_MAX,
    PASSWORD_LENGTH_MAX,
    SALT_SIZE,
    Credential,
    Mechanism,
    is_password_of,
)
from distlog.security.scram import WRONG, ClientFirst, ServerExchange
from distlog.security.users import StoredUser, TokenUser, User

if TYPE_CHECKING:
    from distlog.security.tokens import Tokens

# How long the response to a wrong password takes.
REFUSAL_DELAY_S = 1.0
# Limit of the passwords that wait for the worker.  Each takes about 10 ms.
WAITING_COUNT_MAX = 500
# Limit of the cached passwords, one per user.
REMEMBERED_COUNT_MAX = 10_000
CATCH_UP_TIMEOUT_S = 1.0
NONCE_SIZE = 24
# The results of a login, as the metric names them.
ACCEPTED = "accepted"
REFUSED = "refused"
UNANSWERED = "unanswered"
OUTCOMES = (ACCEPTED, REFUSED, UNANSWERED)
TOO_OPEN = (
    "the node accepts no passwords or tokens over unencrypted connections: start it with "
    "--tls-cert, or with --insecure-passwords if the network is trusted"
)


class KnownUsers(Protocol):
    """The users of the cluster: `ReplicatedUsers` in distlog/cluster/access/access.py."""

    # Called on the event loop when the users may have changed on this node.
    changed: Listeners[[]]

    # Returns when this node has applied everything that was acknowledged before the call.
    # Raises NoLeader.
    @property
    def catch_up(self) -> Callable[[], Awaitable[None]]: ...

    def __len__(self) -> int: ...

    def find(self, name: str) -> StoredUser | None:
        """Return a user in the applied state of this node."""

    def all(self) -> Sequence[StoredUser]: ...


class Logins:
    """Checks logins on one node.  Make all calls on the event loop."""

    def __init__(
        self,
        users: KnownUsers,
        worker: Worker,
        random_bytes: Callable[[int], bytes],
        *,
        allows_plaintext_passwords: bool = False,
        refusal_delay_s: float = REFUSAL_DELAY_S,
        local_users: Sequence[StoredUser] = (),
        tokens: Tokens | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Create the checker of logins for one node.

        Args:
            allows_plaintext_passwords: Accept passwords over unencrypted connections, too.
            local_users: users from the settings of this node.  They hide users of the cluster with
                the same names.
            tokens: The checker of tokens; None if this node has no issuer.
            clock: Decides when a login by token ends, including a login that another node relays.
        """
        self.tokens = tokens
        self._clock = clock or SystemClock()
        self.users = users
        self._local_users = {user.name: user for user in local_users}
        self._worker = worker
        self._random_bytes = random_bytes
        self.allows_plaintext_passwords = allows_plaintext_passwords
        self.refusal_delay_s = refusal_delay_s
        # The key for the cached hashes, and for the salts of users who do not exist.
        self._secret = random_bytes(32)
        # The user and the hash of the password, by name.  The least recently used is dropped first.
        self._remembered: OrderedDict[str, tuple[StoredUser, bytes]] = OrderedDict()
        # The running checks, by name and hash.
        self._checking: dict[tuple[str, bytes], asyncio.Future[StoredUser]] = {}
        self._checks = Tasks(left_to_caller)
        self._waiting_count = 0
        self.counts = Counter(dict.fromkeys(OUTCOMES, 0))

    @property
    def is_used(self) -> bool:
        """Tell whether anybody can log in: an issuer counts as a user."""
        return self.tokens is not None or self.has_passwords

    @property
    def has_passwords(self) -> bool:
        """Tell whether this node knows any user."""
        return len(self.users) > 0 or bool(self._local_users)

    def names(self) -> list[str]:
        """Return the names of all users that this node knows."""
        return [*self._local_users, *(user.name for user in self.users.all())]

    def is_current(self, user: User) -> bool:
        """Tell whether a login still holds: it has not expired, and is not revoked."""
        if isinstance(user, TokenUser) and self.left_ms(user) <= 0:
            return False
        return not self.is_revoked(user)

    def is_revoked(self, user: User) -> bool:
        """Tell whether a user is gone or has another password, or a token's key is withdrawn.

        The thief of a key can sign tokens with any name and any expiry.
        """
        if isinstance(user, StoredUser):
            return self._known(user.name) != user
        if self.tokens is None or not user.key:
            return False
        return user.key not in self.tokens.keys.published

    def left_ms(self, user: TokenUser) -> int:
        """Return the time until a token expires."""
        return user.expires_ms - self._clock.wall_ms()

    def exists(self, name: str) -> bool:
        """Tell whether this node knows a user, with any password."""
        return self._known(name) is not None

    def is_local(self, name: str) -> bool:
        """Tell whether a user comes from this node's settings, and so is unknown to other nodes."""
        return name in self._local_users

    async def look_for_users(self) -> bool:
        """As `has_passwords`, but ask the leader first if this node knows no user.

        Raises NoLeader.
        """
        if not self.has_passwords:
            await self._find("")
        return self.has_passwords

    async def begin_scram(
        self, mechanism: Mechanism, message: bytes
    ) -> tuple[str, StoredUser | None, ServerExchange]:
        """Start a SCRAM login with the client's first message.

        Return the name in the message, the user of that name if there is one, and the exchange that
        checks the client's proof.  Raises BadMessage, and NoLeader like `check`.
        """
        first = ClientFirst.read(message)
        user = await self._find(first.user)
        credential = None if user is None else user.credential(mechanism)
        exchange = ServerExchange(
            first,
            credential or self._nobody(mechanism, first.user),
            self._random_bytes(NONCE_SIZE).hex(),
        )
        return first.user, user, exchange

    def remembered(self, name: str, password: str) -> StoredUser | None:
        """Return the user if the cache has this name and password; None: call `check`."""
        user = self._known(name)
        if user is None or self._remembered.get(name) != (user, self._digest(password)):
            return None
        self._remembered.move_to_end(name)
        return user

    async def check(self, name: str, password: str) -> StoredUser:
        """Return the user with this name and password.

        Raises NotAuthenticated, Overloaded, or NoLeader if this node cannot find out whether the
        name and the password are right.
        """
        if user := self.remembered(name, password):
            return user
        if len(password) > PASSWORD_LENGTH_MAX:
            raise NotAuthenticated(WRONG)
        digest = self._digest(password)
        checking = self._checking.get((name, digest))
        if checking is None:
            # If a client starts with a hundred calls at once, its password is checked once.
            checking = self._checks.start(self._check(name, password, digest))
            self._checking[name, digest] = checking
            checking.add_done_callback(lambda _: self._checking.pop((name, digest)))
        return await shielded(checking)

    def _digest(self, password: str) -> bytes:
        return hmac.digest(self._secret, password.encode("utf-8", "surrogatepass"), "sha256")

    async def _check(self, name: str, password: str, digest: bytes) -> StoredUser:
        user = await self._find(name)
        # Use the credential that was set last.  An unknown user takes as long as a known one.
        credential = user.credentials[-1] if user else self._nobody(Mechanism.SCRAM_SHA_512, name)
        if not await self._is_password(password, credential) or user is None:
            raise NotAuthenticated(WRONG)
        self._remembered[name] = user, digest
        if len(self._remembered) > REMEMBERED_COUNT_MAX:
            self._remembered.popitem(last=False)
        return user

    async def _is_password(self, password: str, credential: Credential) -> bool:
        if self._waiting_count >= WAITING_COUNT_MAX:
            raise Overloaded("password authentications", WAITING_COUNT_MAX)
        self._waiting_count += 1
        try:
            return await self._worker.submit(is_password_of, password, credential)
        finally:
            self._waiting_count -= 1

    async def _find(self, name: str) -> StoredUser | None:
        """Return the user as the cluster has it now.

        If no leader answers, use this node's state.  Raises NoLeader if that state lacks the user.
        """
        try:
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await self.users.catch_up()
        except DistlogError, TimeoutError:
            if self._known(name) is None:
                problem = "this node cannot learn the present users"
                raise NoLeader(problem=problem, retry_delay_s=CATCH_UP_TIMEOUT_S) from None
        return self._known(name)

    def _known(self, name: str) -> StoredUser | None:
        return self._local_users.get(name) or self.users.find(name)

    def _nobody(self, mechanism: Mechanism, name: str) -> Credential:
        """Return a credential that no password fits, always with the same salt for a name."""
        salt = hmac.digest(self._secret, name.encode("utf-8", "surrogatepass"), "sha256")
        stored_key = self._random_bytes(mechanism.key_size)
        server_key = self._random_bytes(mechanism.key_size)
        return Credential(mechanism, ITERATIONS_MAX, salt[:SALT_SIZE], stored_key, server_key)
