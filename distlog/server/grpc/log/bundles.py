"""The node's side of bundles: splits a client's messages, and joins the responses."""

from collections.abc import Iterator, Sequence

from distlog.api.bundles import BUNDLE_COUNT_MAX, LARGE_BUNDLE_SIZE_MAX, Bundle
from distlog.api.large_field import SIZED
from distlog.api.log.v1 import log_pb2
from distlog.errors import InvalidRequest
from distlog.server.grpc.handling.requests import parse

# A bundle has no other field, so it begins with this byte.
BUNDLE_TAG = bytes([log_pb2.ProduceBatchRequest.BUNDLE_FIELD_NUMBER << 3 | SIZED])


class StreamBundles:
    """The agreement of one stream.  Without it, each message is one request or one response."""

    def __init__(self) -> None:
        self.is_agreed = False

    def split(self, data: bytes) -> Sequence[bytes]:
        """Return the requests in a message.  Raises InvalidRequest for a malformed bundle."""
        if not (self.is_agreed and data.startswith(BUNDLE_TAG)):
            return (data,)
        if len(data) > LARGE_BUNDLE_SIZE_MAX:
            raise _malformed()
        # This also limits the fields of all parts together.
        message = parse(log_pb2.ProduceBatchRequest, data)
        if len(message.bundle) > BUNDLE_COUNT_MAX or len(message.ListFields()) > 1:
            raise _malformed()
        parts = list(message.bundle)
        if any(parse(log_pb2.ProduceBatchRequest, part).bundle for part in parts):
            raise _malformed()
        return parts

    def note(self, request: log_pb2.ProduceBatchRequest) -> None:
        """Accept a request's offer.  Raises InvalidRequest for a bundle behind other fields."""
        if request.wants_bundles:
            self.is_agreed = True
        if self.is_agreed and request.bundle:
            raise _malformed()


def joined(
    responses: Sequence[log_pb2.ProduceBatchResponse],
) -> Iterator[log_pb2.ProduceBatchResponse]:
    """Yield the fewest messages that carry the responses in order."""
    bundle = Bundle()
    for response in responses:
        part = response.SerializeToString()
        if len(part) > bundle.room:
            yield _message_of(bundle)
            bundle = Bundle()
        bundle.add(part)
    yield _message_of(bundle)


def _message_of(bundle: Bundle) -> log_pb2.ProduceBatchResponse:
    if len(bundle.parts) == 1:
        return parse(log_pb2.ProduceBatchResponse, bundle.parts[0])
    return log_pb2.ProduceBatchResponse(bundle=bundle.parts)


def _malformed() -> InvalidRequest:
    problem = (
        f"must be the only field of a message of at most {LARGE_BUNDLE_SIZE_MAX} bytes, with at "
        f"most {BUNDLE_COUNT_MAX} requests that are no bundles"
    )
    return InvalidRequest("bundle", problem)
