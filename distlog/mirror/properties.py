"""Reads the file of `--source-config`: librdkafka's properties, or those of a Java client.

Any line may hold a secret, so an error names the line's number and never its text.
"""

import re
from collections.abc import Iterator

from distlog.base.texts import decode_text
from distlog.errors import ConfigurationInvalid
from distlog.node.config import nearest

CONFIG_FLAG = "--source-config"
FILE_SIZE_MAX = 64 << 10
# The properties that say how to connect and log in, and the size of a response.  No others reach
# librdkafka, so a file cannot change which records the command reads, or make it write.
CONNECTION_KEY = re.compile(
    r"(security|ssl|sasl|https|socket|client|connections|broker\.address|enable\.(ssl|sasl))\..+"
    r"|fetch\.max\.bytes"
)
# The first words of the other properties of producers, consumers and schema registries.
OTHER_KEY = re.compile(
    r"(acks|allow|api|application|auto|basic|batch|bearer|bootstrap|broker|buffer|check|compression"
    r"|confluent|debug|default|delivery|enable|exclude|fetch|group|heartbeat|interceptor|isolation"
    r"|key|linger|log|max|message|metadata|metrics?|offset|partition(er)?|queued?|receive|reconnect"
    r"|request|retries|retry|schema|send|session|specific|statistics|topic|transaction(al)?|use"
    r"|value)([._].+)?"
)
# Java's connection properties that librdkafka neither knows nor needs.
JAVA_ONLY_KEY = re.compile(
    r"ssl\.(protocol|enabled\.protocols|truststore\.(type|password)|keystore\.type)"
    r"|sasl\.(login|client)\..+|socket\.connection\.setup\.timeout\.max\.ms"
)
USUAL_KEYS = (
    "bootstrap.servers",
    "security.protocol",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
)
PEM_BEGIN = "-----BEGIN"
PROPERTY = re.compile(r"([\w.-]*)\s*[=:]?\s*(.*)")
QUOTED = re.compile(r"""(["']).*\1""")
JAAS_OPTION = re.compile(r"""\b(\w+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;]+))""")


def read_properties(path: str) -> dict[str, str]:
    """Return the connection properties in a file or pipe, under librdkafka's names.

    Raises ConfigurationInvalid.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(FILE_SIZE_MAX + 1)
    except OSError as error:
        if "=" in path:
            raise ConfigurationInvalid(
                CONFIG_FLAG, "takes the path of a file, not properties"
            ) from None
        raise ConfigurationInvalid(
            CONFIG_FLAG, f"{path} cannot be read: {error.strerror}"
        ) from None
    if len(data) > FILE_SIZE_MAX:
        raise ConfigurationInvalid(CONFIG_FLAG, f"{path} is larger than {FILE_SIZE_MAX >> 10} KiB")
    try:
        return _parse(decode_text(data))
    except ValueError as error:
        raise ConfigurationInvalid(CONFIG_FLAG, f"{path}: {error}") from None


def _parse(text: str) -> dict[str, str]:
    lines = list(_property_lines(text))
    if not lines:
        raise ValueError("it has no properties: write lines such as security.protocol=SASL_SSL")
    # Quotes may belong to a password, so they are removed only if every value has them.
    if all(QUOTED.fullmatch(value) for _, _, value in lines):
        lines = [(number, key, value[1:-1]) for number, key, value in lines]
    written = {key: value for _, key, value in lines}
    properties: dict[str, str] = {}
    for number, key, value in lines:
        try:
            properties |= _translate(key, value, written)
        except ValueError as error:
            raise ValueError(f"line {number} {error}") from None
    return properties


def _property_lines(text: str) -> Iterator[tuple[int, str, str]]:
    """Yield the line number, key and value of each property.  Values have no escapes."""
    lines = enumerate((line.strip() for line in re.split(r"\r?\n|\r", text)), start=1)
    may_be_title = True
    for number, line in lines:
        if not line or line.startswith(("#", "!", ";", "//")):
            continue
        match = PROPERTY.fullmatch(line)
        assert match, "every part of the pattern is optional"
        key = match[1].lower()
        value = match[2]
        if may_be_title and "=" not in line and "." not in key.removesuffix(".properties"):
            continue
        may_be_title = False
        # A backslash continues the line, unless it is the last character of a password.
        is_password = key.endswith(("password", "secret"))
        while value == "\\" or (value.endswith("\\") and not is_password):
            _, continuation = next(lines, (0, ""))
            value = value[:-1] + continuation
        yield number, key, value


def _translate(key: str, value: str, written: dict[str, str]) -> dict[str, str]:
    """Return librdkafka's connection properties for one of the `written` properties."""
    if PEM_BEGIN in value and "-----END" not in value:
        raise ValueError(inline_pem_problem(key))
    if not CONNECTION_KEY.fullmatch(key):
        if OTHER_KEY.fullmatch(key):
            return {}
        hint = nearest(key, USUAL_KEYS) or ": write NAME=VALUE, or remove the line"
        raise ValueError(f"has no known property{hint}")
    # Later errors name the key, so it must not run into a secret.
    if re.search(r"(password|passphrase|secret).", key):
        raise ValueError("is missing the = after the property's name")
    if JAVA_ONLY_KEY.fullmatch(key):
        return {}
    store_type = written.get(key.removesuffix(".location") + ".type", "")
    is_pem = store_type.upper() == "PEM" or value.endswith((".pem", ".crt"))
    match key:
        case "sasl.jaas.config":
            return _jaas_login(value)
        case "sasl.mechanism" | "sasl.mechanisms":
            return {"sasl.mechanism": value.upper()}
        case "ssl.endpoint.identification.algorithm":
            return {key: value or "none"}
        case "ssl.keystore.location" if is_pem:
            return {"ssl.certificate.location": value, "ssl.key.location": value}
        case "ssl.truststore.location" if is_pem:
            return {"ssl.ca.location": value}
        case "ssl.truststore.location":
            raise ValueError(
                "specifies a Java truststore: run `keytool -list -rfc -keystore FILE > ca.pem`, "
                "and replace the line with ssl.ca.location=ca.pem"
            )
    return {key: value}


def inline_pem_problem(key: str) -> str:
    """Return the refusal of a property whose value is a certificate or a key itself."""
    if "truststore" in key or ".ca." in key:
        remedy = "ssl.ca.location"
    else:
        remedy = "ssl.certificate.location" if "certificate" in key else "ssl.key.location"
    return f"has inline PEM: save that text as a file, and give its path in {remedy}"


def _jaas_login(value: str) -> dict[str, str]:
    """Return the user and the password in the value of `sasl.jaas.config`."""
    # Java resolves escapes twice: in the properties file, and between the quotes.
    found = JAAS_OPTION.findall(_unescape(value))
    options = {name: _unescape("".join(texts)) for name, *texts in found}
    if "username" not in options or "password" not in options:
        raise ValueError(
            "has a JAAS configuration without a username and a password: for OAuth or MSK's IAM, "
            "remove the sasl.* lines, and give --source-token-command"
        )
    return {"sasl.username": options["username"], "sasl.password": options["password"]}


def _unescape(text: str) -> str:
    """Remove each backslash before punctuation or a blank."""
    return re.sub(r"\\(\W)", r"\1", text)
