"""The environment variables that affect a node beside its settings, and those that it hides.

A node often shares its environment with other programs.  Their variables for gRPC or NumPy could
change the node's behaviour, or stop it, so the node hides them from its libraries.
"""

from collections.abc import Iterable, MutableMapping
from fnmatch import fnmatchcase

from distlog.security.ciphers import CIPHERS_VARIABLE

# Patterns of names, separated by blanks, each with its meaning for the manual.
LISTED = {
    "DISTLOG_DEBUG": "print a traceback for an internal error",
    "OTEL_TRACES_* OTEL_EXPORTER_OTLP_* OTEL_BSP_* OTEL_*_LIMIT OTEL_SERVICE_NAME "
    "OTEL_RESOURCE_ATTRIBUTES OTEL_SDK_DISABLED": ("[traces](monitoring.md#traces)"),
    "AWS_* AZURE_* IDENTITY_ENDPOINT IDENTITY_HEADER GOOGLE_* GCE_METADATA_* SERVICE_ACCOUNT": (
        "the [object store](object-store.md#set-it-up). Its library, obstore, also reads its "
        "other options from these"
    ),
    "*_PROXY *_proxy SSL_CERT_FILE SSL_CERT_DIR REQUESTS_CA_BUNDLE CURL_CA_BUNDLE NETRC": (
        "how the node reaches the object store, the OIDC issuer and the collector of traces. "
        "Connections between nodes use none of them"
    ),
    "GRPC_VERBOSITY GRPC_TRACE GRPC_DNS_RESOLVER": (
        "gRPC's own log, which is off by default, and its resolver"
    ),
    "OPENBLAS_NUM_THREADS OMP_NUM_THREADS": (
        "the threads that NumPy starts. A node needs none of them"
    ),
    "PATH": "where the node finds `serf`",
    "PYTHON* OPENSSL_* LD_* MALLOC_* LANG LANGUAGE LC_* TZ HOME TMPDIR NO_COLOR TERM": (
        "the interpreter, the system's libraries and the terminal, as for any program"
    ),
}
# The variables that a node's libraries read.  A test looks for any that are missing here.
OF_LIBRARIES = (
    "CRAMJAM_* CRYPTOGRAPHY_* GFORTRAN_* GOTO_* GRPC_* MSGPACK_* NPY_* NUMPY_* OMP_* OPENBLAS_* "
    "OTEL_* PROMETHEUS_* prometheus_* PROTOCOL_BUFFERS_* SSLKEYLOGFILE "
    "TEMPORARILY_DISABLE_PROTOBUF_* TOKIO_* UV_THREADPOOL_SIZE UV_USE_IO_URING"
)


def hide_library_variables(environ: MutableMapping[str, str]) -> list[str]:
    """Remove the variables of libraries that the manual does not list, and return their names.

    Call this before the libraries load.
    """
    names = sorted(name for name in environ if is_hidden(name))
    for name in names:
        del environ[name]
    return names


def is_hidden(name: str) -> bool:
    # The command itself sets the variable for the ciphers, so that one must stay.
    return _matches(name, [OF_LIBRARIES]) and not _matches(name, [*LISTED, CIPHERS_VARIABLE])


def is_listed(name: str) -> bool:
    return _matches(name, LISTED)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, each) for line in patterns for each in line.split())
