"""Reads passwords and keys from files.

Refuses files that other users may read, and never shows a secret in an error.
"""

import base64
import os
import stat
import sys

from distlog.base.display import os_problem
from distlog.base.texts import decode_text
from distlog.errors import ConfigurationInvalid

KEY_SIZE = 32
# Length limit of every secret, in characters.
SECRET_LENGTH_MAX = 512
# How many bytes of a secret's file to read.  UTF-16 needs two per character.  The 4 extra
# characters are for a byte-order mark, a line end, and one more to detect a file that is too long.
SECRET_SIZE_MAX = 2 * (SECRET_LENGTH_MAX + 4)
# UTF-8 needs up to 4 bytes per character.
PASSWORD_SIZE_MAX = 4 * (SECRET_LENGTH_MAX + 4)


def read_gossip_key(flag: str, path: str) -> str:
    """Return the key in a file: the base64 text of 32 bytes.

    Raises ConfigurationInvalid, which names `flag`.
    """
    text = read_secret(flag, path)
    try:
        size = len(base64.b64decode(text, validate=True))
    except ValueError:
        size = 0
    if size != KEY_SIZE:
        raise ConfigurationInvalid(
            flag,
            f"{path} must hold {KEY_SIZE} bytes in base64: make one with `serf keygen`, or "
            f"`openssl rand -base64 {KEY_SIZE}`",
        )
    return text


def reread_gossip_key(flag: str, path: str) -> str:
    """As `read_gossip_key`, but refuse a pipe: it has given its key once, and would block now."""
    if not os.path.isfile(path):
        raise ConfigurationInvalid(flag, f"{path} is missing, or is not a regular file")
    return read_gossip_key(flag, path)


def read_password(flag: str, path: str) -> str:
    """Return the password in a file of one line.  The path `-` reads standard input.

    The file must not be readable by everyone.
    The password may contain blanks and characters of any script.
    Raises ConfigurationInvalid, which names `flag` but not the password.
    """
    try:
        if path == "-":
            mode = 0
            data = sys.stdin.buffer.read(PASSWORD_SIZE_MAX)
        else:
            with open(path, "rb") as file:
                mode = os.fstat(file.fileno()).st_mode
                data = file.read(PASSWORD_SIZE_MAX)
        text = decode_text(data).rstrip("\r\n")
    except (OSError, ValueError) as error:
        problem = os_problem(error, "it is not plain text")
        raise ConfigurationInvalid(flag, f"{path} cannot be read: {problem}") from None
    if mode & stat.S_IROTH:
        raise ConfigurationInvalid(flag, f"every user may read {path}: chmod 600 {path}")
    if not 1 <= len(text) <= SECRET_LENGTH_MAX or not text.isprintable():
        problem = (
            f"{path} must have one line with the password, of 1 to {SECRET_LENGTH_MAX} characters"
        )
        raise ConfigurationInvalid(flag, problem)
    return text


def read_secret(flag: str, path: str) -> str:
    """Return the secret in a file of one line that only its owner may read.

    Raises ConfigurationInvalid, which names `flag` but not the secret.
    """
    try:
        with open(path, "rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            text = decode_text(file.read(SECRET_SIZE_MAX)).strip()
    except (OSError, ValueError) as error:
        problem = os_problem(error, "it is not plain text")
        raise ConfigurationInvalid(flag, f"{path} cannot be read: {problem}") from None
    if mode & 0o077:
        raise ConfigurationInvalid(
            flag, f"others may read {path} (mode {mode:04o}): chmod 600 {path}"
        )
    if (
        not text
        or len(text) > SECRET_LENGTH_MAX
        or not text.isascii()
        or not text.isprintable()
        or " " in text
    ):
        raise ConfigurationInvalid(
            flag, f"{path} must have one word of at most {SECRET_LENGTH_MAX} characters"
        )
    return text
