"""Stored users whose passwords are quick to check."""

from functools import cache

from distlog.security.passwords import Mechanism, credential_of, salted
from distlog.security.users import StoredUser

ITERATIONS = 4096
SALT = bytes(range(16))


@cache
def user_with(name: str, password: str) -> StoredUser:
    return StoredUser(
        name,
        tuple(
            credential_of(each, ITERATIONS, SALT, salted(password, each, SALT, ITERATIONS))
            for each in Mechanism
        ),
    )
