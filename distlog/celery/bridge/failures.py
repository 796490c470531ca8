"""Errors as AMQP's reply codes, which tell kombu whether to connect again."""

from distlog import errors
from distlog.celery import protocol

# Another attempt cannot succeed after these errors.
FINAL = {
    errors.NotAuthenticated: protocol.ACCESS_REFUSED,
    errors.NotAuthorized: protocol.ACCESS_REFUSED,
    errors.ConfigurationInvalid: protocol.PRECONDITION_FAILED,
    errors.GroupProtocolMismatch: protocol.PRECONDITION_FAILED,
    errors.InvalidRequest: protocol.PRECONDITION_FAILED,
    errors.RecordTooLarge: protocol.PRECONDITION_FAILED,
}


class NotDeclared(Exception):
    """A request names an exchange or a queue that does not exist."""


def failure_of(
    error: errors.DistlogError | NotDeclared, *, has_token_file: bool = False
) -> protocol.Failure:
    if isinstance(error, NotDeclared):
        return protocol.Failure(f"NOT_FOUND - no {error}", protocol.NOT_FOUND)
    text = f"{error.reason}: {error}"
    if has_token_file and isinstance(error, errors.NotAuthenticated):
        # The next token may only be late.  A refusal would end all workers at once.
        return protocol.Failure(text, protocol.CONNECTION_FORCED)
    codes = (code for kind, code in FINAL.items() if isinstance(error, kind))
    return protocol.Failure(text, next(codes, protocol.CONNECTION_FORCED))
