"""The file of --source-config, as people and Java's tools write it."""

import os
from pathlib import Path

import pytest

from distlog.errors import ConfigurationInvalid
from distlog.mirror.properties import FILE_SIZE_MAX, read_properties

TEXT = "sasl.username=alice\nsasl.password=hunter2\n"
LOGIN = {"sasl.username": "alice", "sasl.password": "hunter2"}
CONFLUENT_CLOUD = """# Required connection configs
bootstrap.servers=broker.example:9092
security.protocol=SASL_SSL
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \\
    username='alice' \\
    password="hunter2";
sasl.mechanisms=plain
session.timeout.ms=45000
acks=all
key.serializer=org.apache.kafka.common.serialization.StringSerializer
schema.registry.url=https://registry.example
basic.auth.user.info=key:secret
"""


@pytest.fixture
def read(tmp_path: Path):
    def write_and_read(content: str | bytes) -> dict[str, str]:
        file = tmp_path / "source.properties"
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        return read_properties(str(file))

    return write_and_read


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.replace("\n", " \r\n"),
        TEXT.replace("\n", "\r"),
        TEXT.replace("=", " = "),
        TEXT.replace("=", ": "),
        TEXT.replace("=", "\t"),
        TEXT.replace("=", "=\\\n  "),
        TEXT.replace("=", '="').replace("\n", '"\n'),
        TEXT.replace("sasl", "  SASL"),
        f"Our cluster: production\n\n[kafka]\n! old\n# C:\\\n{TEXT}",
        f"sasl.password=old\n{TEXT}",
    ],
)
def test_forms_of_a_file_are_equal(read, content: str | bytes) -> None:
    assert read(content) == LOGIN


@pytest.mark.parametrize("password", ["a\\nb\\\\c", "end\\", "#a #b", "=a==", ":ä b", '"a"'])
def test_password_stays_intact(read, password: str) -> None:
    found = read(f"sasl.password={password}\nsasl.username=alice")
    assert found == {**LOGIN, "sasl.password": password}


def test_fetch_size_is_the_only_consumer_property(read) -> None:
    text = "fetch.max.bytes=4000000\nisolation.level=read_uncommitted\ntopic.auto.offset.reset=end"
    assert read(text) == {"fetch.max.bytes": "4000000"}


def test_pipe_is_read() -> None:
    reader, writer = os.pipe()
    os.write(writer, TEXT.encode())
    os.close(writer)
    with open(reader):
        assert read_properties(f"/dev/fd/{reader}") == LOGIN


def test_java_login_is_translated(read) -> None:
    expected = {**LOGIN, "security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}
    assert read(CONFLUENT_CLOUD) == expected
    escaped = r'sasl.jaas.config=Module required username\=alice password="a\\"b\\\\c; d=e";'
    assert read(escaped) == {**LOGIN, "sasl.password": r'a"b\c; d=e'}


def test_java_pem_stores_are_translated(read) -> None:
    text = "ssl.truststore.location=ca\nssl.truststore.type=PEM\nssl.keystore.location=me.pem"
    assert read(text) == {
        "ssl.ca.location": "ca",
        "ssl.certificate.location": "me.pem",
        "ssl.key.location": "me.pem",
    }


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("hunter2", "has no properties"),
        ("sasl.password=\nhunter2", "line 2 has no known property"),
        ("my.hunter2==", "line 1 has no known property"),
        ("sasl.passwordhunter2", "line 1 is missing the ="),
        ("securty.protocol: hunter2", "did you mean security.protocol"),
        ("plugin.library.paths=hunter2", "line 1 has no known property"),
        ("\nssl.truststore.location=hunter2.jks", "line 2 .* `keytool -list -rfc"),
        ('sasl.jaas.config=Module required clientSecret="hunter2";', "--source-token-command"),
        (
            "ssl.ca.pem=-----BEGIN CERTIFICATE-----\nhunter2",
            "line 1 has inline PEM",
        ),
        (b"\nsasl.password=hunter2\xe4", "line 2 is not UTF-8"),
        pytest.param(TEXT + "#" * FILE_SIZE_MAX, "larger than 64 KiB", id="large"),
    ],
)
def test_refusal_names_the_cause_and_no_secret(read, content: str | bytes, words: str) -> None:
    with pytest.raises(ConfigurationInvalid, match=words) as refusal:
        read(content)
    assert "hunter2" not in str(refusal.value)


def test_wrong_path_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationInvalid, match="cannot be read: No such file"):
        read_properties(str(tmp_path / "missing"))
    with pytest.raises(ConfigurationInvalid, match=r"^--source-config: takes the path of a file"):
        read_properties("sasl.password=hunter2")
