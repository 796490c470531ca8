"""The server side of a login with SCRAM (RFC 5802).

This module turns messages into answers, and never waits.

    client: n,,n=alice,r=NONCE          server: r=NONCE+OURS,s=SALT,i=ITERATIONS
    client: c=biws,r=NONCE+OURS,p=PROOF server: v=SIGNATURE

The server computes only a few hashes; the client salts the password.
Channel binding is not supported, because Kafka clients lack it.
"""

import binascii
import hmac
from collections.abc import Mapping
from dataclasses import dataclass

from distlog.errors import NotAuthenticated
from distlog.security.passwords import Credential

NONCE_LENGTH_MAX = 256


class BadMessage(Exception):
    """The message of the client is not valid SCRAM."""


@dataclass(frozen=True, slots=True)
class ClientFirst:
    """The first message of the client."""

    user: str
    nonce: str
    # The GS2 header, which the client's last message repeats.
    header: str
    # The rest of the message, which is signed.
    bare: str

    @classmethod
    def read(cls, message: bytes) -> ClientFirst:
        """Parse the message.  Raises BadMessage."""
        binding, authorized, bare = _split_header(_text(message))
        fields = _fields(bare)
        if binding not in ("n", "y") or "m" in fields:
            raise BadMessage("channel binding and extensions are not supported")
        user = _name(fields.get("n", ""))
        nonce = fields.get("r", "")
        if authorized and _name(authorized.removeprefix("a=")) != user:
            raise BadMessage("authenticating for another user is not supported")
        if not 0 < len(nonce) <= NONCE_LENGTH_MAX:
            raise BadMessage("the first message has no nonce")
        return cls(user, nonce, f"{binding},{authorized},", bare)


class ServerExchange:
    """One login, starting with its first message."""

    def __init__(self, first: ClientFirst, credential: Credential, nonce: str) -> None:
        """Prepare the challenge.

        Args:
            credential: The user's credential.  For an unknown user it is random, so that the
                response does not reveal which users exist.
            nonce: Random printable characters without a comma.
        """
        self._first = first
        self._credential = credential
        self._nonce = first.nonce + nonce
        self._challenge = f"r={self._nonce},s={_base64(credential.salt)},i={credential.iterations}"

    @property
    def challenge(self) -> bytes:
        """Return the response to the first message."""
        return self._challenge.encode()

    def finish(self, message: bytes) -> bytes:
        """Return the response to the last message.

        Raises BadMessage, or NotAuthenticated for a wrong proof.
        """
        text = _text(message)
        unsigned, _, proof_text = text.rpartition(",p=")
        fields = _fields(unsigned)
        # Until the end of 2024, librdkafka repeated the client's nonce before the combined nonce.
        # Kafka's brokers accept that, too.
        nonces = (self._nonce, self._first.nonce + self._nonce)
        header = _base64(self._first.header.encode())
        if fields.get("r") not in nonces or fields.get("c") != header:
            raise BadMessage("the last message does not belong to the first one")
        credential = self._credential
        mechanism = self._credential.mechanism
        signed = f"{self._first.bare},{self._challenge},{unsigned}".encode()
        try:
            proof = binascii.a2b_base64(proof_text, strict_mode=True)
        except ValueError:
            # Text that is not ASCII raises a plain ValueError, not binascii.Error.
            raise BadMessage("the proof is not base64") from None
        signature = mechanism.sign(credential.stored_key, signed)
        if len(proof) != len(signature):
            raise BadMessage(f"a proof of {mechanism.sasl_name} must have {len(signature)} bytes")
        client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
        if not hmac.compare_digest(mechanism.hash(client_key), credential.stored_key):
            raise NotAuthenticated(WRONG)
        return f"v={_base64(mechanism.sign(credential.server_key, signed))}".encode()


# The same text for an unknown user and for a wrong password.
WRONG = "unknown user or wrong password"


def _text(message: bytes) -> str:
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise BadMessage("a message is not UTF-8") from None


def _split_header(text: str) -> tuple[str, str, str]:
    parts = text.split(",", 2)
    if len(parts) != 3:
        raise BadMessage("the first message has no header")
    return parts[0], parts[1], parts[2]


def _fields(text: str) -> Mapping[str, str]:
    """Return the value of each attribute, by its letter.  Of repeated ones, the first counts."""
    found: dict[str, str] = {}
    for part in text.split(","):
        found.setdefault(part[:1], part[2:] if part[1:2] == "=" else "")
    return found


def _name(text: str) -> str:
    """Decode a name, in which =3D and =2C stand for = and a comma."""
    first, *others = text.split("=")
    if any(each[:2] not in ("2C", "3D") for each in others):
        raise BadMessage("a name has an invalid = sequence")
    return first + "".join(("," if each[:2] == "2C" else "=") + each[2:] for each in others)


def _base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()
