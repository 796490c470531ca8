"""Make certificates for testing.

The command makes a certificate authority (CA), which signs certificates for nodes, clients and
health checks. DIR/ca.pem and ca.key are the CA. Everybody who has ca.key can sign certificates, so
keep it in DIR. DIR/n1.pem and n1.key are the certificate and key of node n1; likewise for every
node, every client, and probe for health checks.

If DIR already has a CA, it signs the new certificates, so you can add clients later.
--force replaces existing certificates; running nodes reload theirs. In production, use your
organization's CA; docs/operate/certificates.md lists the fields that its certificates
need.
"""

import argparse
import contextlib
import os
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from distlog.base.display import os_problem
from distlog.errors import ConfigurationInvalid
from distlog.node.config.kinds import parse_node_id
from distlog.security.issue import Authority, IssuedCertificate, general_name, subject_name

EXAMPLES = (
    "distlog certs pki",
    "distlog certs pki --nodes n4 --clients alice,bob",
)
NODES = "n1,n2,n3"
CLIENTS = "admin"
PROBE = "probe"
CA = "ca"
HOSTS = "localhost,127.0.0.1,::1"
DAYS = 365
AUTHORITY_DAYS = 3650
DAYS_MAX = 36500
NAME_COUNT_MAX = 100
DIRECTORY_MODE = 0o755
# A name is also a file name.
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags."""
    parser.add_argument(
        "directory", metavar="DIR", help="directory for the files; created if it does not exist"
    )
    parser.add_argument(
        "--nodes",
        metavar="ID,...",
        default=NODES,
        help="ids of nodes (default %(default)s; '': none)",
    )
    parser.add_argument(
        "--clients",
        metavar="NAME,...",
        default=CLIENTS,
        help=(
            "names of clients; the name is the principal in ACL rules (default %(default)s; '': "
            "none)"
        ),
    )
    parser.add_argument(
        "--hosts",
        metavar="HOST,...",
        default=HOSTS,
        help=(
            "names and addresses of the nodes, which all node certificates contain (default "
            "%(default)s)"
        ),
    )
    parser.add_argument(
        "--days",
        type=days,
        metavar="N",
        default=DAYS,
        help=(
            "lifetime of the certificates; a new CA is valid for at least ten years "
            "(default %(default)s)"
        ),
    )
    parser.add_argument(
        "--force", action="store_true", help="replace existing certificates, but not the CA"
    )


def days(text: str) -> int:
    """Parse a number of days."""
    if text.isdecimal() and 0 < int(text) <= DAYS_MAX:
        return int(text)
    raise argparse.ArgumentTypeError(f"must be a number from 1 to {DAYS_MAX}, not {text!r}")


def run(namespace: argparse.Namespace) -> int:
    """Make the certificates.  Raises ConfigurationInvalid before it writes anything."""
    nodes = names("--nodes", namespace.nodes, parse_node_id)
    clients = names("--clients", namespace.clients, client_name)
    hosts = names("--hosts", namespace.hosts, host_name)
    wanted = [*nodes, *clients, PROBE]
    for name in wanted:
        if wanted.count(name) > 1 or name == CA:
            raise ConfigurationInvalid("--nodes and --clients", f"both contain {name}")
    directory = Path(namespace.directory)
    has_probe = (directory / f"{PROBE}.pem").exists()
    if has_probe and not namespace.force:
        # Keep the certificate for health checks if it exists: the user did not ask for a new one.
        wanted.remove(PROBE)
    if not namespace.force:
        refuse_to_overwrite(directory, wanted)
    begin = datetime.now(UTC)
    end = begin + timedelta(days=namespace.days)
    # The mode keeps other users out, because they could replace the keys.
    directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    authority = authority_in(directory, begin, namespace.days)
    made: dict[str, IssuedCertificate] = {
        node: authority.node(node, hosts, begin, end) for node in nodes
    }
    made |= {name: authority.client(name, begin, end) for name in wanted if name not in made}
    for name, issued in made.items():
        put(directory, name, issued)
    for line in next_steps(directory, nodes, clients):
        print(line)
    return 0


def names(flag: str, text: str, read: Callable[[str], object]) -> list[str]:
    """Return the names that a flag lists.

    Raises ConfigurationInvalid for an invalid name, which is one that makes `read` raise
    ValueError.
    """
    found = list(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))
    if len(found) > NAME_COUNT_MAX:
        raise ConfigurationInvalid(
            flag, f"lists {len(found)} names, but the limit is {NAME_COUNT_MAX}"
        )
    for each in found:
        try:
            read(each)
        except ValueError as error:
            raise ConfigurationInvalid(flag, f"{error}, not {each!r}") from None
    return found


def client_name(text: str) -> None:
    """Raise ValueError unless this is a valid client name."""
    if not NAME.fullmatch(text):
        raise ValueError("must be 1 to 63 of A-Z a-z 0-9 . _ @ - and begin with a letter or digit")
    try:
        subject_name(text)
    except ValueError:
        raise ValueError("must be names or email addresses") from None


def host_name(text: str) -> None:
    """Raise ValueError unless this is a host name or address."""
    try:
        general_name(text)
    except ValueError:
        raise ValueError("must be host names or addresses") from None


def refuse_to_overwrite(directory: Path, wanted: list[str]) -> None:
    for name in wanted:
        for path in (directory / f"{name}.pem", directory / f"{name}.key"):
            if path.exists():
                problem = "exists already: --force replaces existing certificates and keeps the CA"
                raise ConfigurationInvalid(str(path), problem)


def authority_in(directory: Path, begin: datetime, day_count: int) -> Authority:
    """Return the authority of a directory, or make an authority if there is none.

    Raises ConfigurationInvalid if the authority is incomplete or has expired.
    """
    certificate = directory / f"{CA}.pem"
    key = directory / f"{CA}.key"
    if not certificate.exists() and not key.exists():
        end = begin + timedelta(days=max(AUTHORITY_DAYS, day_count))
        authority = Authority.new("distlog development CA", begin, end)
        put(directory, CA, authority.issued)
        return authority
    try:
        authority = Authority.from_pem(certificate.read_bytes(), key.read_bytes())
    except (OSError, ValueError, TypeError) as error:
        problem = os_problem(error, "distlog did not make this CA")
        raise ConfigurationInvalid(
            str(certificate), f"and its key cannot be used: {problem}; choose another directory"
        ) from None
    if authority.end <= begin:
        problem = f"expired at {authority.end.isoformat()}: choose another directory"
        raise ConfigurationInvalid(str(certificate), problem)
    return authority


def put(directory: Path, name: str, issued: IssuedCertificate) -> None:
    """Write a key and its certificate, each atomically.  Nobody else may read the key."""
    for suffix, content, mode in ((".key", issued.key, 0o600), (".pem", issued.certificate, 0o644)):
        path = directory / f"{name}{suffix}"
        new = directory / f".{name}{suffix}.new"
        with contextlib.suppress(FileNotFoundError):
            new.unlink()
        descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
        new.replace(path)


def next_steps(directory: Path, nodes: list[str], clients: list[str]) -> list[str]:
    """Return the lines that name the new certificates, and the next commands."""

    def flags(name: str) -> str:
        return (
            f"--tls-ca {directory}/{CA}.pem --tls-cert {directory}/{name}.pem --tls-key "
            f"{directory}/{name}.key"
        )

    lines = [f"{directory}: certificates of {', '.join([*nodes, *clients, PROBE])}, and their CA"]
    if nodes:
        lines.append(f"a node:    distlog serve --node-id {nodes[0]} {flags(nodes[0])}")
    lines.append(f"a client:  distlog cluster status {flags(clients[0] if clients else PROBE)}")
    if clients:
        variables = (
            f"DISTLOG_TLS_CA={directory}/{CA}.pem",
            f"DISTLOG_TLS_CERT={directory}/{clients[0]}.pem",
            f"DISTLOG_TLS_KEY={directory}/{clients[0]}.key",
        )
        lines.append(f"or once:   export {' '.join(variables)}")
    return lines
