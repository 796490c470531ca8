"""Failed attempts: the error for a gRPC status, whether a retry may succeed, and when to retry.

A status with distlog's ErrorInfo is a refusal by the node, and becomes the error class that it
names.  Any other status comes from the transport.  A read then becomes Unreachable.  A write
becomes OutcomeUnknown, or Unreachable if there was no connection to send it on.
"""

import asyncio
import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

import grpc
import grpc.aio

from distlog.api.status import DETAILS_KEY, error_from_status
from distlog.base.backoff import Backoff
from distlog.client.transport.channel import CallFailed, NodeTooOld, NoRoute
from distlog.client.transport.lines import LATE_MAX_S
from distlog.errors import (
    AnswerInvalid,
    CorruptBatch,
    CorruptIndex,
    DescriptorsExhausted,
    DistlogError,
    InternalError,
    LoginExpired,
    MembershipChangeUnderWay,
    NoLeader,
    NotLeader,
    NotRelayed,
    ObjectStoreFailed,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    RecordTooLarge,
    ShuttingDown,
    StorageFull,
    TransactionOpen,
    Unreachable,
    UnrecognizedError,
    UpgradeNeeded,
    WrongShard,
)

# A retry may succeed, perhaps at another node.
# Every other error is final: a retry would fail in the same way.
RETRIED = (
    ObjectStoreFailed,
    NotLeader,
    NoLeader,
    ShuttingDown,
    Overloaded,
    QuotaExceeded,
    StorageFull,
    DescriptorsExhausted,
    MembershipChangeUnderWay,
    OutcomeUnknown,
    InternalError,
    Unreachable,
    NotRelayed,
    LoginExpired,
)
# After these errors the log may hold the record.  After any other error this attempt wrote nothing.
AMBIGUOUS = (OutcomeUnknown, InternalError, AnswerInvalid, UnrecognizedError)
# Another node may be able to serve the read, for example if a file of this node is corrupt.
READ_ELSEWHERE = (*RETRIED, CorruptBatch, CorruptIndex)
# Pauses between attempts double, up to PAUSE_FACTOR_MAX times the first one.
PAUSE_FIRST_S = 0.05
PAUSE_FACTOR_MAX = 20
# No attempt begins with less time than LAST_ATTEMPT_S, or than LAST_ATTEMPT_PART of a short
# timeout.
# A node would hardly answer in time, and the outcome of an unanswered write is unknown.
LAST_ATTEMPT_S = 0.25
LAST_ATTEMPT_PART = 1 / 8
# The time for a refusal to reach the client.
ANSWER_TIME_S = 0.5
OnRetry = Callable[[DistlogError], None]
# Gets a failure that can be retried, and the seconds for which its call has failed by now.
RetryListener = Callable[[DistlogError, float], None]
# gRPC's text for a message that is larger than one end accepts.
TOO_LARGE = re.compile(r"message larger than max \((\d+) vs\. (\d+)\)")
# gRPC's text for a call that never got a connection: nothing was sent.
NEVER_SENT = re.compile(
    r"^(failed to connect to all addresses|errors resolving|DNS resolution failed"
    r"|empty address list)\b"
)
# gRPC's text before the reason, with every address that it tried.
CONNECT_FAILED = re.compile(r".*Failed to connect to remote host: ")
# Each channel's text for a connection that the node closed before the first call.
CLOSED_EARLY = re.compile(
    "failed to connect to all addresses; last error: .*Socket closed|^closed before"
)
# The two channels' texts before the status of a response that is not gRPC.
HTTP_STATUS = "(HTTP status|http2 header with status:) "
# gRPC's texts for a call that a server lacks, and for a generated method without a body.
UNKNOWN_CALL = re.compile("Method not (found|implemented)")

# A channel's text for a failed connection, and the explanation for users.  The first match counts.
CONNECT_PROBLEMS = (
    (
        re.compile(r"HTTP status 421\b"),
        "this port is for the other nodes: take the one for clients (--listen of the node)",
    ),
    (
        re.compile("Trying to connect an http1.x server|it speaks HTTP/1"),
        "it speaks HTTP/1, like a node's console and its port for monitoring: take the port for "
        "clients (--listen of the node)",
    ),
    (
        re.compile(HTTP_STATUS + "404"),
        "a proxy has no route for the call (HTTP status 404): check the address, and the proxy's "
        "rules",
    ),
    (
        re.compile(HTTP_STATUS + "413"),
        "a proxy ended the call at its size limit (HTTP status 413), which counts all records of a "
        "stream together: for nginx, set `client_max_body_size 0`",
    ),
    (
        re.compile(HTTP_STATUS + "(408|504)"),
        "a proxy ended the call at its time limit (HTTP status 408 or 504): check that it reaches "
        "the nodes, and for nginx, raise grpc_read_timeout, grpc_send_timeout and "
        "client_body_timeout",
    ),
    (
        re.compile(HTTP_STATUS + "(502|503)"),
        "a proxy got no answer from a node (HTTP status 502 or 503): the proxy's log says why",
    ),
    (
        re.compile("errors resolving|DNS resolution failed|empty address list"),
        "its name has no address: check the spelling, and what the name server says",
    ),
    (
        re.compile("WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE|HTTP_REQUEST"),
        "it does not speak TLS: leave out --tls-ca, --tls-cert and --tls-key (DISTLOG_TLS_*), or "
        "take its client address",
    ),
    (
        re.compile(
            "Hostname Verification Check failed|IP address mismatch|hostname mismatch",
            re.IGNORECASE,
        ),
        "its certificate does not list the host at which it was reached: use one of the hosts that "
        "it lists, or give it another certificate",
    ),
    (
        re.compile("certificate has expired"),
        "its certificate, or that of the CA, has expired: renew it there, or set the clock here",
    ),
    (
        re.compile("certificate is not yet valid"),
        "its certificate is not valid yet: set the clock here, or there",
    ),
    (
        re.compile("CERTIFICATE_VERIFY_FAILED"),
        "its certificate is not signed by a CA of --tls-ca: compare the two",
    ),
    (
        CLOSED_EARLY,
        "it closed the connection before the first call: it has as many connections as it takes "
        "(its log reports the limit), or it speaks TLS, and wants a certificate that it trusts "
        "(--tls-ca, --tls-cert, --tls-key), or it is another port than that of --listen, such as "
        "the one for Kafka",
    ),
)


def is_retried(error: DistlogError) -> bool:
    """Return whether another attempt of a write may succeed."""
    return isinstance(error, RETRIED)


def key_wait_ms(timeout_s: float) -> int:
    """Return how long a node may wait in a call by key, so that its refusal still arrives in time.

    A call that may be slow on the line has no deadline of gRPC, from which the node could tell.
    """
    return math.ceil(1000 * max(timeout_s - ANSWER_TIME_S, timeout_s / 2)) or 1


@contextmanager
def naming_transactions(addresses: str) -> Iterator[None]:
    """Raise TransactionOpen if a call by key has waited for a transaction until its deadline."""
    try:
        yield
    except NoLeader as error:
        if error.transactional_id is None:
            raise
        name = f", {error.transactional_id!r}" if error.transactional_id else ""
        raise TransactionOpen(addresses, error.problem + name, error.transactional_id) from None


def write_error(error: grpc.aio.AioRpcError, address: str) -> DistlogError:
    """Return the error for a failed write.

    That is the node's refusal, or Unreachable if nothing was sent, or else OutcomeUnknown.
    """
    refusal = _refusal(error, address)
    if refusal is None and was_never_sent(error):
        refusal = Unreachable(addresses=address, problem=_problem(error))
    return refusal or OutcomeUnknown(cause=f"{address}: {_problem(error)}")


def was_never_sent(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a call failed before anything was sent."""
    if isinstance(error, CallFailed):
        return not error.is_sent
    is_unavailable = error.code() is grpc.StatusCode.UNAVAILABLE
    return is_unavailable and NEVER_SENT.match(error.details() or "") is not None


def read_error(error: grpc.aio.AioRpcError, address: str) -> DistlogError:
    """Return the error for a failed read: the node's refusal, or Unreachable."""
    return _refusal(error, address) or Unreachable(addresses=address, problem=_problem(error))


def problem_of(error: grpc.aio.AioRpcError) -> str:
    """Return why a read has failed, in words that do not name the node."""
    if isinstance(error, NodeTooOld):
        return f"its distlog is {error.details()}: upgrade it"
    found = read_error(error, "")
    return str(getattr(found, "problem", found))


def failure_text(error: DistlogError) -> str:
    """Return an error as a part of another message, without the advice of OutcomeUnknown."""
    return error.cause if isinstance(error, OutcomeUnknown) else str(error)


def is_unknown_call(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a node lacks the call.  A proxy without a route causes the same code."""
    is_from_node = UNKNOWN_CALL.search(error.details() or "") is not None
    return error.code() is grpc.StatusCode.UNIMPLEMENTED and is_from_node


def first_contact_error(error: grpc.aio.AioRpcError, address: str) -> DistlogError:
    """Like `read_error`, before any node has answered.  A missing route means a wrong address."""
    if error.code() is grpc.StatusCode.UNIMPLEMENTED and not is_unknown_call(error):
        return AnswerInvalid(address=address, problem=f"does not know the call: {_problem(error)}")
    return read_error(error, address)


def is_not_relayed(error: grpc.aio.AioRpcError) -> bool:
    """Return whether an entry has refused to relay a call."""
    return isinstance(_error_in_status(error), NotRelayed)


def _error_in_status(error: grpc.aio.AioRpcError) -> DistlogError | None:
    trailers = error.trailing_metadata()
    details = trailers.get(DETAILS_KEY) if trailers is not None else None
    return error_from_status(details if isinstance(details, bytes) else None)


def _refusal(error: grpc.aio.AioRpcError, address: str) -> DistlogError | None:
    if isinstance(error, NoRoute):
        return Unreachable(address, error.details() or "")
    if isinstance(error, NodeTooOld):
        return UpgradeNeeded("Clients of this version", f"{address} ({error.details()})")
    refusal = _error_in_status(error)
    if isinstance(refusal, NotRelayed):
        return Unreachable(address, f"not relayed: {refusal.problem}")
    if refusal is not None:
        return refusal
    if is_unknown_call(error):
        return AnswerInvalid(address=address, problem="does not know the call")
    too_large = TOO_LARGE.search(error.details() or "")
    if too_large is not None:
        return RecordTooLarge(size=int(too_large[1]), size_max=int(too_large[2]))
    return None


def _problem(error: grpc.aio.AioRpcError) -> str:
    # `Connections` adds a note if the client's certificate has expired.
    notes: list[str] = getattr(error, "__notes__", [])
    if not notes:
        return _channel_problem(error)
    if CLOSED_EARLY.search(error.details() or ""):
        return notes[0]
    return f"{_channel_problem(error)}; {notes[0]}"


def _channel_problem(error: grpc.aio.AioRpcError) -> str:
    code = str(error.code().name).lower().replace("_", " ")
    for pattern, problem in CONNECT_PROBLEMS:
        if pattern.search(error.details() or ""):
            return problem
    details = CONNECT_FAILED.sub("", error.details() or "")
    return f"{code}: {details}" if details else code


class RetryPauses:
    """The pauses between attempts, which double.  Each pause is randomly shortened by up to half.

    Without a random generator, clients that lost the same node all retry at the same moments.
    """

    def __init__(
        self, first_s: float, random: Random | None, on_retry: RetryListener | None = None
    ) -> None:
        """Begin with `first_s`.  `on_retry` is called with each failure that can be retried."""
        self._backoff = Backoff(first_s, PAUSE_FACTOR_MAX * first_s)
        self._random = random
        self._on_retry = on_retry
        self._was_redirected = False
        # When the first attempt since the last success has failed, on the loop's clock.
        self._failing_since = math.inf

    def reset(self) -> None:
        """Start again with the first pause, after a success."""
        self._backoff.reset()
        self._was_redirected = False
        self._failing_since = math.inf

    def next_pause_s(self, error: DistlogError) -> float:
        """Return the pause after a failed attempt; `error` is its failure."""
        if not self._backoff.count and isinstance(error, LoginExpired):
            # Every stream ends when its token expires.  That is no failure: reopen it at once.
            self._backoff.count = 1
            return 0.0
        if isinstance(error, WrongShard) and not self._was_redirected:
            # Go to the other shard at once.  Only once: a lookup may still name the former shard.
            self._was_redirected = True
            self._backoff.reset()
            return 0.0
        if self._on_retry is not None and isinstance(error, READ_ELSEWHERE):
            now = asyncio.get_running_loop().time()
            self._failing_since = min(self._failing_since, now)
            self._on_retry(error, now - self._failing_since)
        pause_s = self._backoff.next_s()
        if self._backoff.count == 1 and isinstance(error, NotLeader) and error.leader_address:
            # The refusal names the leader, so go there at once.
            # Only once: two nodes may name each other.
            return 0.0
        return pause_s * (1 - self._random.random() / 2) if self._random else pause_s


class Deadline:
    """The end of all attempts, on the event loop's clock."""

    __slots__ = ("_end_max", "_least_s", "_timeout_s", "end")

    def __init__(self, timeout_s: float) -> None:
        self.end = asyncio.get_running_loop().time() + timeout_s
        self._least_s = min(LAST_ATTEMPT_S, timeout_s * LAST_ATTEMPT_PART)
        self._timeout_s = timeout_s
        self._end_max = self.end + LATE_MAX_S

    def restart(self, slow_at: float) -> None:
        """Count the time from `slow_at` on, because a slow line has held the call up until then."""
        if slow_at + self._timeout_s > self.end:
            self.end = min(slow_at + self._timeout_s, self._end_max)

    def expire(self) -> None:
        """Allow no further attempt, because nobody waits for the call any more."""
        self.end = asyncio.get_running_loop().time()
        self._end_max = self.end

    def allows(self, pause_s: float = 0.0) -> bool:
        """Return whether there is enough time for another attempt after the pause."""
        return asyncio.get_running_loop().time() + pause_s < self.end - self._least_s

    def is_near(self, other: Deadline) -> bool:
        """Return whether the later deadline `other` leaves no time for an attempt after ours."""
        return other.end - self.end <= self._least_s

    def remaining_s(self) -> float:
        return max(0.0, self.end - asyncio.get_running_loop().time())
