"""The description of a provider of buckets, which `s3`, `azure` and `google` each fill in."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from distlog.base.disk import Disk
from distlog.base.object_store.interface import CREDENTIALS
from distlog.errors import ObjectStoreFailed

if TYPE_CHECKING:
    from obstore.store import ObjectStore as Client

Action = Literal["put", "get", "list", "delete"]
MACHINE = "the identity of this machine or pod"
# The remedies that several providers share.
BUSY = "the server is busy or failing: try again later, or read its log"
THROTTLED = "the server limits the rate of requests: try again later"
TOO_LARGE = "the server or a proxy refuses requests of 8 MiB: raise its limit"
UPLOAD_LOST = "the server no longer has the parts of the upload: try again"


class Bucket(NamedTuple):
    """A parsed URL.  Azure calls a bucket a container."""

    scheme: str
    name: str
    prefix: str
    options: dict[str, str]

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.name}/{self.prefix}".rstrip("/")

    @property
    def uses_machine(self) -> bool:
        """Whether the URL allows obstore to ask the cloud's metadata service for a token."""
        return self.options.get("credentials") == "machine"


class Environment(NamedTuple):
    """The places where a provider finds its credentials."""

    # Values are stripped, and none is empty.
    variables: Mapping[str, str]
    # "BACKUP_" or "": the prefix of the variables with the credentials.
    prefix: str
    disk: Disk


@dataclass(frozen=True, slots=True)
class Access:
    """The server and the credentials for one bucket."""

    # The options for obstore, with the secrets.
    config: dict[str, str] = field(repr=False)
    # "" for the provider's own cloud.
    endpoint: str
    # For messages: the variable with the credentials, or MACHINE.
    identity: str
    # For messages: the prefix of that variable.
    variable_prefix: str = ""
    # A variable or a file that obstore prefers to that identity, or "".
    overridden_by: str = ""


@dataclass(frozen=True, slots=True)
class Provider:
    """Everything in which S3, Azure and Google differ.

    A remedy may contain the fields that `RequestFailed.translated` fills in.
    """

    # The options of the URL, each with an example of its value.
    options: Mapping[str, str]
    # obstore reads the variables with this prefix by itself.
    library_prefix: str
    credential_variables: tuple[str, ...]
    # The variable that names a PEM file with authorities to trust.
    authorities_variable: str
    # Sends no request.  Raises InvalidRequest, and ObjectStoreFailed without credentials.
    access: Callable[[Bucket, Environment], Access]
    # Takes `Access.config`, and the keyword arguments that all clients of obstore have.
    make_client: Callable[..., Client]
    has_checksums: bool
    # For "check that the endpoint is ...".
    server: str
    permissions: Mapping[Action, str]
    missing_object_code: str
    missing_bucket_code: str
    # The causes and remedies of errors that another attempt cannot cure, by their code.
    final_codes: Mapping[str, tuple[str, str]]
    # The remedies of errors that may be temporary, whatever their status.
    passing_codes: Mapping[str, str]
    # For responses without a known code: the final code that their status usually means.
    usual_codes: Mapping[int, str]
    # The remedy if obstore gets no token for the machine.
    token_remedy: str
    # The remedy for a redirect that names no address.
    redirect_remedy: str = "the server redirects the request: check the endpoint and any proxy"


def no_credentials(bucket: Bucket, problem: str) -> ObjectStoreFailed:
    """Return the error for a problem with the variables.  `problem` ends with its remedy."""
    alternative = f"or give the URL the option credentials=machine to use {MACHINE}"
    return ObjectStoreFailed(bucket.url, CREDENTIALS, f"{problem}, {alternative}")
