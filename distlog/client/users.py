"""The request that sets a user's password: it carries SCRAM credentials, not the password."""

from distlog.api.log.v1 import log_pb2
from distlog.client.transport.environment import random_bytes
from distlog.errors import InvalidRequest
from distlog.security.passwords import (
    PASSWORD_LENGTH_MAX,
    new_credentials,
)


def user_request(name: str, password: str) -> log_pb2.SetUserRequest:
    """Return the request that sets a user's password for all mechanisms.

    Takes about 20 ms.  Raises InvalidRequest.
    """
    if not 1 <= len(password) <= PASSWORD_LENGTH_MAX or "\0" in password:
        problem = f"has 1 to {PASSWORD_LENGTH_MAX} characters, and no zero byte"
        raise InvalidRequest("password", problem)
    request = log_pb2.SetUserRequest(user=name)
    for kept in new_credentials(password, random_bytes):
        request.credentials.add(
            mechanism=kept.mechanism.sasl_name,
            iterations=kept.iterations,
            salt=kept.salt,
            stored_key=kept.stored_key,
            server_key=kept.server_key,
        )
    return request
