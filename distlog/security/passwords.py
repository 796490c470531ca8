"""The stored credentials of passwords for SCRAM (RFC 5802).

A credential reveals no password, and nobody can log in with it.

    password --PBKDF2, salt, iterations--> salted password --HMAC--> client key --hash--> stored key
                                                           `-HMAC--> server key

Passwords are compared as UTF-8 without normalization, as Kafka clients do.
The limits here are part of the replicated format.
"""

import hashlib
import hmac
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

# Kafka has the same limits.  With the highest count, guessing one password takes about 10 ms.
ITERATIONS_MIN = 4096
ITERATIONS_MAX = 16_384
SALT_SIZE = 32
SALT_SIZE_MAX = 256
PASSWORD_LENGTH_MAX = 512


class Mechanism(IntEnum):
    """A SCRAM mechanism, with its number in the Kafka protocol."""

    SCRAM_SHA_256 = 1
    SCRAM_SHA_512 = 2

    @property
    def sasl_name(self) -> str:
        """Return the mechanism's name in SASL."""
        return self.name.replace("_", "-")

    @property
    def hash_name(self) -> str:
        return "sha256" if self is Mechanism.SCRAM_SHA_256 else "sha512"

    @property
    def key_size(self) -> int:
        """Return the size of the mechanism's keys in bytes."""
        return hashlib.new(self.hash_name).digest_size

    def hash(self, data: bytes) -> bytes:
        return hashlib.new(self.hash_name, data).digest()

    def sign(self, key: bytes, data: bytes) -> bytes:
        """Return the HMAC of `data`."""
        return hmac.digest(key, data, self.hash_name)


@dataclass(frozen=True, slots=True)
class Credential:
    """The data with which one mechanism checks a password."""

    mechanism: Mechanism
    iterations: int
    salt: bytes
    stored_key: bytes
    server_key: bytes


def salted(password: str, mechanism: Mechanism, salt: bytes, iterations: int) -> bytes:
    """Return the salted password.  Takes milliseconds, and releases the interpreter lock."""
    return hashlib.pbkdf2_hmac(mechanism.hash_name, password.encode(), salt, iterations)


def credential_of(
    mechanism: Mechanism, iterations: int, salt: bytes, salted_password: bytes
) -> Credential:
    """Return the credential for a salted password."""
    client_key = mechanism.sign(salted_password, b"Client Key")
    server_key = mechanism.sign(salted_password, b"Server Key")
    return Credential(mechanism, iterations, salt, mechanism.hash(client_key), server_key)


def new_credentials(password: str, random_bytes: Callable[[int], bytes]) -> tuple[Credential, ...]:
    """Return a credential for each mechanism, with new salts.  Takes about 20 ms."""
    salts = {mechanism: random_bytes(SALT_SIZE) for mechanism in Mechanism}
    return tuple(
        credential_of(each, ITERATIONS_MAX, salt, salted(password, each, salt, ITERATIONS_MAX))
        for each, salt in salts.items()
    )


def is_password_of(password: str, credential: Credential) -> bool:
    """Tell whether the credential belongs to this password.  Takes as long as `salted`."""
    mechanism = credential.mechanism
    salt = credential.salt
    iterations = credential.iterations
    found = credential_of(
        mechanism, iterations, salt, salted(password, mechanism, salt, iterations)
    )
    return hmac.compare_digest(found.stored_key, credential.stored_key)


def problem_of_credential(credential: Credential) -> str:
    """Return what is wrong with a credential, "" if nothing is."""
    if not ITERATIONS_MIN <= credential.iterations <= ITERATIONS_MAX:
        return (
            f"iterations must be {ITERATIONS_MIN} to {ITERATIONS_MAX}, not {credential.iterations}"
        )
    if len(credential.salt) > SALT_SIZE_MAX:
        return f"a salt must have at most {SALT_SIZE_MAX} bytes, not {len(credential.salt)}"
    size = credential.mechanism.key_size
    if len(credential.stored_key) != size or len(credential.server_key) != size:
        return f"a key of {credential.mechanism.sasl_name} must have {size} bytes"
    return ""
