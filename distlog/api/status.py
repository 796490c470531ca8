"""Converts distlog's errors to gRPC statuses, and back.

    DistlogError  <->  code, text, and the trailer `grpc-status-details-bin`

The trailer is a google.rpc.Status.  It has an ErrorInfo with the reason, the domain "distlog" and
every field as metadata.  If the error has a delay, it also has a RetryInfo.  Generated stubs need
another library to decode it, so text trailers repeat the reason and the fields.

The code tells the caller what to do.  A status without an ErrorInfo of this domain comes from the
transport: after that, the outcome of a write is unknown.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import quote

import grpc
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.errors import DistlogError

DOMAIN = "distlog"
DETAILS_KEY = "grpc-status-details-bin"
REASON_KEY = "distlog-reason"
FIELD_KEY_PREFIX = "distlog-error-"
# With this trailer, gRPC retries no call, even if its service config lists the status code.
NO_RETRY = ("grpc-retry-pushback-ms", "-1")
# These errors share their code with NotLeader, but the caller must read again before it retries.
CONFLICTS = (errors.KeyChanged, errors.OffsetMismatch)
# The size of all trailers with fields.  HTTP/2 counts ENTRY_SIZE bytes beside each name and value.
FIELDS_SIZE_MAX = 1024
ENTRY_SIZE = 32
# After a long text, the fields get only the rest of this size.
TRAILERS_SIZE_MAX = 7 << 10
# These characters are not percent-encoded, so that an address needs no decoding.
ADDRESS_CHARACTERS = ":[]"
# The most characters of a text or a field.  Clients accept trailers up to 8 KiB, and report another
# status for larger ones.  A character may take 12 bytes in the text and 5 in a field.
TEXT_LENGTH_MAX = 300

# All errors for callers.  Any other error in a call is a fault of the node: INTERNAL.
CODES: dict[type[DistlogError], grpc.StatusCode] = {
    errors.InvalidRequest: grpc.StatusCode.INVALID_ARGUMENT,
    errors.RecordTooLarge: grpc.StatusCode.INVALID_ARGUMENT,
    errors.NotAuthorized: grpc.StatusCode.PERMISSION_DENIED,
    errors.PortReadOnly: grpc.StatusCode.PERMISSION_DENIED,
    errors.NotAuthenticated: grpc.StatusCode.UNAUTHENTICATED,
    errors.LoginExpired: grpc.StatusCode.UNAUTHENTICATED,
    errors.OffsetOutOfRange: grpc.StatusCode.OUT_OF_RANGE,
    # Not OUT_OF_RANGE, which a reader takes for the end of the log.
    errors.OffsetInGap: grpc.StatusCode.NOT_FOUND,
    errors.OffsetMismatch: grpc.StatusCode.FAILED_PRECONDITION,
    errors.VersionMismatch: grpc.StatusCode.FAILED_PRECONDITION,
    errors.KeyChanged: grpc.StatusCode.FAILED_PRECONDITION,
    errors.KeyIndexFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.NotLeader: grpc.StatusCode.FAILED_PRECONDITION,
    errors.NoLeader: grpc.StatusCode.UNAVAILABLE,
    errors.ShardUnavailable: grpc.StatusCode.UNAVAILABLE,
    errors.WrongShard: grpc.StatusCode.FAILED_PRECONDITION,
    errors.TokenKeyMissing: grpc.StatusCode.UNAVAILABLE,
    errors.LeadershipNotTransferred: grpc.StatusCode.FAILED_PRECONDITION,
    errors.ShuttingDown: grpc.StatusCode.UNAVAILABLE,
    errors.NotRelayed: grpc.StatusCode.UNAVAILABLE,
    errors.TooManyDelayedJobs: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.QuotaExceeded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.StorageFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.DescriptorsExhausted: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.ObjectStoreFailed: grpc.StatusCode.UNAVAILABLE,
    errors.UpgradeNeeded: grpc.StatusCode.FAILED_PRECONDITION,
    errors.OutcomeUnknown: grpc.StatusCode.ABORTED,
    errors.OutOfSequence: grpc.StatusCode.FAILED_PRECONDITION,
    errors.ProducerUnknown: grpc.StatusCode.FAILED_PRECONDITION,
    errors.ProducerFenced: grpc.StatusCode.FAILED_PRECONDITION,
    errors.TopicNotFound: grpc.StatusCode.NOT_FOUND,
    errors.PartitionNotFound: grpc.StatusCode.NOT_FOUND,
    errors.PartitionCountChanged: grpc.StatusCode.FAILED_PRECONDITION,
    errors.TopicExists: grpc.StatusCode.ALREADY_EXISTS,
    errors.UserNotFound: grpc.StatusCode.NOT_FOUND,
    errors.GroupNotFound: grpc.StatusCode.NOT_FOUND,
    errors.QueueNotFound: grpc.StatusCode.NOT_FOUND,
    errors.GroupNotEmpty: grpc.StatusCode.FAILED_PRECONDITION,
    errors.GroupProtocolMismatch: grpc.StatusCode.FAILED_PRECONDITION,
    errors.GroupMemberUnknown: grpc.StatusCode.FAILED_PRECONDITION,
    errors.JobLockUnknown: grpc.StatusCode.FAILED_PRECONDITION,
    errors.GroupGenerationOld: grpc.StatusCode.FAILED_PRECONDITION,
    errors.PartitionNotAssigned: grpc.StatusCode.FAILED_PRECONDITION,
    errors.GroupRebalancing: grpc.StatusCode.FAILED_PRECONDITION,
    errors.OffsetsPending: grpc.StatusCode.FAILED_PRECONDITION,
    errors.TransactionNotFound: grpc.StatusCode.NOT_FOUND,
    errors.TransactionStateInvalid: grpc.StatusCode.FAILED_PRECONDITION,
    errors.SchemaInvalid: grpc.StatusCode.INVALID_ARGUMENT,
    errors.SchemaIncompatible: grpc.StatusCode.FAILED_PRECONDITION,
    errors.SchemaNotFound: grpc.StatusCode.NOT_FOUND,
    errors.SchemaChangeRefused: grpc.StatusCode.FAILED_PRECONDITION,
    errors.MemberNotFound: grpc.StatusCode.NOT_FOUND,
    errors.MemberExists: grpc.StatusCode.ALREADY_EXISTS,
    errors.MembershipChangeUnderWay: grpc.StatusCode.UNAVAILABLE,
    errors.MembershipChangeRefused: grpc.StatusCode.FAILED_PRECONDITION,
    errors.CorruptBatch: grpc.StatusCode.DATA_LOSS,
    errors.CorruptIndex: grpc.StatusCode.DATA_LOSS,
    errors.InternalError: grpc.StatusCode.INTERNAL,
}
CLASSES: dict[str, type[DistlogError]] = {error.reason: error for error in CODES}


@dataclass(frozen=True, slots=True)
class ErrorStatus:
    """A gRPC status with its trailers."""

    code: grpc.StatusCode
    text: str
    # A serialized google.rpc.Status, the value of the trailer DETAILS_KEY.
    details: bytes
    # The reason and the fields, for clients that do not decode `details`, and perhaps NO_RETRY.
    text_trailers: tuple[tuple[str, str], ...] = ()

    @property
    def trailers(self) -> tuple[tuple[str, str | bytes], ...]:
        """All trailers.  DETAILS_KEY is the first."""
        return ((DETAILS_KEY, self.details), *self.text_trailers)


def status_of(error: DistlogError) -> ErrorStatus:
    """Return the status for an error.  Its class must be in CODES."""
    code = CODES[type(error)]
    text = shortened(str(error))
    metadata = {name: shortened(value) for name, value in error.metadata().items()}
    details = [ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata)]
    delay_s = getattr(error, "retry_delay_s", None)
    if delay_s is not None:
        delay = Duration()
        delay.FromMilliseconds(round(delay_s * 1000))
        details.append(RetryInfo(retry_delay=delay))
    status = Status(code=code.value[0], message=text)
    for detail in details:
        status.details.add().Pack(detail)
    serialized = status.SerializeToString()
    # gRPC sends the text percent-encoded, and the details in base64.
    used_size = 3 * len(text.encode()) + 4 * len(serialized) // 3
    fields = _field_trailers(metadata, min(FIELDS_SIZE_MAX, TRAILERS_SIZE_MAX - used_size))
    text_trailers = ((REASON_KEY, error.reason), *fields)
    if isinstance(error, CONFLICTS):
        text_trailers += (NO_RETRY,)
    return ErrorStatus(code, text, serialized, text_trailers)


def _field_trailers(metadata: dict[str, str], size_max: int) -> Iterator[tuple[str, str]]:
    """Yield a trailer for each field that fits, the shortest first."""
    encoded = {name: quote(value, safe=ADDRESS_CHARACTERS) for name, value in metadata.items()}
    size = 0
    for name, value in sorted(encoded.items(), key=lambda field: len(field[1])):
        key = FIELD_KEY_PREFIX + name
        size += len(key) + len(value) + ENTRY_SIZE
        if size > size_max:
            return
        yield key, value


def error_from_status(details: bytes | None) -> DistlogError | None:
    """Return the error in a status, from the value of its trailer DETAILS_KEY.

    Returns None if the status comes from the transport; a write may then have happened.
    Returns an UnrecognizedError for a reason from a newer version.
    """
    try:
        status = Status.FromString(details or b"")
        info = _error_info(status)
    except DecodeError:
        return None
    if info is None:
        return None
    return _known_error(info.reason, dict(info.metadata), status.message)


def message_of(error: DistlogError) -> log_pb2.Error:
    """Return an error as a message, for a response that does not end its call.

    Its class must be in CODES.
    """
    metadata = {name: shortened(value) for name, value in error.metadata().items()}
    return log_pb2.Error(
        code=CODES[type(error)].value[0],
        reason=error.reason,
        text=shortened(str(error)),
        metadata=metadata,
    )


def error_from_message(message: log_pb2.Error) -> DistlogError:
    """Return the error in a message; UnrecognizedError for a reason of a newer version."""
    return _known_error(message.reason, dict(message.metadata), message.text)


def _known_error(reason: str, metadata: dict[str, str], text: str) -> DistlogError:
    known = CLASSES.get(reason)
    if known is not None:
        # A newer version may have other fields for the same reason.
        with contextlib.suppress(ValueError, TypeError):
            return known.from_metadata(metadata)
    return errors.UnrecognizedError(unknown_reason=reason, message=text)


def _error_info(status: Status) -> ErrorInfo | None:
    for detail in status.details:
        info = ErrorInfo()
        if detail.Is(ErrorInfo.DESCRIPTOR) and detail.Unpack(info) and info.domain == DOMAIN:
            return info
    return None


def shortened(text: str) -> str:
    """Shorten a text, so that a long name in a request cannot make its error too large to send."""
    return text if len(text) <= TEXT_LENGTH_MAX else text[:TEXT_LENGTH_MAX] + " [cut]"
