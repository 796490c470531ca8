"""Translates the errors of obstore into the server's code, a remedy, and whether a retry can help.

The library's errors quote the request's URL, which can contain a SAS token, and the server's
response, which can repeat the access key and the session token.
So only the status, the error code and known phrases leave this module.
"""

import re

from distlog.base.object_store.endpoints import corrected_url, endpoint_advice
from distlog.base.object_store.interface import (
    CREDENTIALS,
    DAMAGED,
    MISSING,
    NO_BUCKET,
    UNAVAILABLE,
    DeletionRefused,
    missing_object,
    short_object,
)
from distlog.base.object_store.provider import BUSY, Access, Action, Bucket, Provider
from distlog.errors import ObjectStoreFailed

ERROR_CODE = re.compile(r"<Code>([A-Za-z][A-Za-z0-9.]{0,59})</Code>")
# The second group matches if the response has no body.
STATUS = re.compile(r"status code: ([0-9]{3})[^:\n]*: (\n\nDebug source:)?")
# obstore deletes from Azure through a batch, whose parts have a reason and a status, but no code.
BATCH_STATUS = re.compile(r"Bulk delete request failed (.*)\(code: ([0-9]{3})\)")
# Azure's codes, by a phrase of that reason.
BATCH_CODES = {
    "has snapshots": "SnapshotsPresent",
    "lease on the blob": "LeaseIdMissing",
    "legal hold": "BlobImmutableDueToLegalHold",
    "immutable due to a policy": "BlobImmutableDueToPolicy",
}
# The statuses with which a server says that the state of an object forbids a request.
CONFLICTS = (409, 412)
TOKEN_REQUEST = re.compile(
    r"token (request|response|file)|AssumeRoleWithWebIdentity response"
    # For S3, only the address shows a request for a token.  obstore hides the address of STS.
    r"|S3 error: Error performing (POST REDACTED"
    r"|\w+ https?://[^/ ]+/(latest/api/token|latest/meta-data/|v[12]/credentials))"
)
TIMED_OUT = "the request timed out: check the network and the server"
# The remedies for requests without a response, by a phrase of the error in lower case.
FINAL_PHRASES = {
    "invalidcertificate": (
        "the server's certificate is not trusted: check its name, or put its CA into {authorities}"
    ),
    "received redirect": "{redirect}",
}
PASSING_PHRASES = {
    "connectionrefused": "the connection was refused: start the server, or correct the endpoint",
    "dns error": "the host name cannot be resolved: check the endpoint, and any region or account",
    "can't start new thread": "this process may start no more threads: raise its limit (ulimit -u)",
    "timed out": TIMED_OUT,
    "timedout": TIMED_OUT,
}


class RequestFailed(Exception):
    """A call of obstore has failed.  This error keeps only the verdict, not the library's text."""

    def __init__(self, error: BaseException, provider: Provider) -> None:
        text = str(error)
        self._provider = provider
        # The status is 0 if there was no response, or if it reported its error after a status 200.
        self.status, self.code = _status_and_code(text, provider)
        self.is_answered = bool(self.status or self.code)
        self.cause = UNAVAILABLE
        self.problem = ""
        self.may_pass = False
        # Whether no table explains the failure.
        self.is_unknown = False
        # Whether the store itself has answered, and a retry cannot help.
        self._is_refusal = False
        self._is_invalid_listing = "invalid list response" in text
        response = STATUS.search(text)
        library_text = text[: response.start()] if response else text
        # A 404 with a page comes from a web server or a proxy, and says nothing about the object.
        is_bare_404 = self.status == 404 and response and response[2]
        if TOKEN_REQUEST.search(library_text):
            self._judge_token_request()
        elif not self.is_answered:
            self._judge_silence(error)
        elif self.code == provider.missing_object_code or is_bare_404:
            self.cause = MISSING
        elif self.status == 416:
            self.cause = DAMAGED
        else:
            self._judge_response()
            self._is_refusal = not self.may_pass and self.cause != NO_BUCKET

    def _judge_token_request(self) -> None:
        """Blame the service that issues tokens.  Its status says nothing about the bucket."""
        self.problem = f"cannot get a token for this machine or pod: {self._provider.token_remedy}"
        self.may_pass = self.status not in (400, 401, 403)
        self.cause = UNAVAILABLE if self.may_pass else CREDENTIALS

    def _judge_response(self) -> None:
        provider = self._provider
        if self.code in provider.passing_codes:
            self.problem = provider.passing_codes[self.code]
            self.may_pass = True
        elif self.code in provider.final_codes:
            self.cause, self.problem = provider.final_codes[self.code]
        elif self.status in provider.usual_codes:
            self.cause, self.problem = provider.final_codes[provider.usual_codes[self.status]]
        elif self.status in (0, 408, 429) or (self.status >= 500 and self.status != 501):
            self.problem = BUSY
            self.may_pass = True
        else:
            self.is_unknown = True
            self.problem = (
                "the server refused {permission}: check that the endpoint is {server}, and read "
                "its log"
            )

    def _judge_silence(self, error: BaseException) -> None:
        text = str(error).lower()
        name = type(error).__name__
        for phrases, may_pass in ((FINAL_PHRASES, False), (PASSING_PHRASES, True)):
            for phrase, problem in phrases.items():
                if phrase in text:
                    self.problem = problem
                    self.may_pass = may_pass
                    return
        self.is_unknown = True
        # A panic of the library is a BaseException.
        self.may_pass = isinstance(error, Exception)
        self.problem = f"the request failed ({name}): check the endpoint, and the network"

    @property
    def may_refuse_checksums(self) -> bool:
        """Whether the server may lack checksums.  Servers have no common code for that."""
        return self.status in (400, 501) and self.is_unknown

    def translated(
        self, bucket: Bucket, access: Access, action: Action, key: str, end: int
    ) -> ObjectStoreFailed:
        """Return the error for users.

        Args:
            end: The position after the last byte that the request wanted to read.
        """
        if self.cause == MISSING and action in ("get", "delete"):
            return missing_object(bucket.url, key)
        if self.cause == DAMAGED and action == "get":
            return short_object(bucket.url, key, end)
        provider = self._provider
        if action == "list" and self._blames_endpoint(bucket, access.endpoint):
            problem = f"it cannot list its objects: {endpoint_advice(bucket, access.endpoint)}"
        elif action == "delete" and self.is_unknown and self.status in CONFLICTS:
            problem = "the server keeps the object: look for a lock, a lease or a hold on it"
        else:
            _, no_bucket = provider.final_codes[provider.missing_bucket_code]
            problem = (self.problem or no_bucket).format(
                bucket=bucket.name,
                key=key,
                identity=access.overridden_by or access.identity,
                prefix=access.variable_prefix,
                permission=provider.permissions[action],
                server=provider.server,
                authorities=provider.authorities_variable,
                redirect=provider.redirect_remedy,
            )
        if self.is_answered:
            details = [str(each) for each in (self.status, self.code) if each]
            problem += f" ({' '.join(details)})"
        kind = DeletionRefused if action == "delete" and self._is_refusal else ObjectStoreFailed
        return kind(bucket.url, self.cause if self.problem else UNAVAILABLE, problem)

    def _blames_endpoint(self, bucket: Bucket, endpoint: str) -> bool:
        """Tell whether the server seems to have taken a listing for the download of an object."""
        if corrected_url(bucket, endpoint):
            # A host may rightly begin with the bucket's name, so an outage must not count.
            return self.cause == MISSING or self._is_invalid_listing
        return bool(endpoint) and self.code == self._provider.missing_object_code


def _status_and_code(text: str, provider: Provider) -> tuple[int, str]:
    if part := BATCH_STATUS.search(text):
        reason = part[1]
        status = int(part[2])
        if "container does not exist" in reason:
            return status, provider.missing_bucket_code
        if status == 404 and reason.startswith("for key "):
            return status, provider.missing_object_code
        return status, next((code for phrase, code in BATCH_CODES.items() if phrase in reason), "")
    response = STATUS.search(text)
    code = ERROR_CODE.search(text)
    return int(response[1]) if response else 0, code[1] if code else ""
