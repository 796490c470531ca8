"""Policy files: parsing, errors with line numbers, and reloading."""

import errno
from pathlib import Path

import pytest

from distlog.cli.admin.acl import read_rules, rule_line
from distlog.errors import ConfigurationInvalid
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import MODEL
from distlog.security.files import FILE_SIZE_MAX, DiskFileReader, FileContent
from distlog.security.policy import Action
from distlog.security.policy_file import RESTING_COUNT, PolicyFile

TEXT = """
# who may do what
p, root, *, *
p, alice, orders-*, produce
g,bob,writers
p, writers, "bills", produce

"""


def read(tmp_path: Path, text: str | bytes, model: str = "") -> tuple[PolicyFile, Authorizer]:
    path = tmp_path / "policy.csv"
    model_path = ""
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    if model:
        (tmp_path / "model.conf").write_text(model)
        model_path = str(tmp_path / "model.conf")
    file = PolicyFile(DiskFileReader(), str(path), model_path)
    return file, Authorizer(file.load(), file=str(path))


@pytest.mark.parametrize("model", ["", MODEL])
def test_a_policy_is_read_from_a_file(tmp_path: Path, model: str) -> None:
    _, authorizer = read(tmp_path, TEXT, model)
    assert authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")
    assert authorizer.is_allowed("bob", Action.PRODUCE, "bills")
    assert not authorizer.is_allowed("bob", Action.PRODUCE, "orders-1")


@pytest.mark.parametrize(
    "text",
    [
        TEXT.encode("utf-8-sig"),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        TEXT.replace(",", ";"),
        TEXT.replace(",", "\t"),
        "sep=;\n" + TEXT.replace(",", ";"),
        "Type, Subject, Topic, Action\n" + TEXT,
        "ptype,v0,v1,v2,v3,v4,v5\n" + "\n".join(f"{each},,," for each in TEXT.splitlines() if each),
    ],
    ids=["mark", "utf-16", "semicolons", "tabs", "sep", "headings", "casbin"],
)
def test_spreadsheet_and_windows_formats_are_read(tmp_path: Path, text: str | bytes) -> None:
    _, authorizer = read(tmp_path, text)
    assert authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")
    assert authorizer.is_allowed("bob", Action.PRODUCE, "bills")
    (tmp_path / "rules.csv").write_bytes(text if isinstance(text, bytes) else text.encode())
    assert [rule_line(rule) for rule in read_rules(str(tmp_path / "rules.csv"))] == [
        "p, root, *, *",
        "p, alice, orders-*, produce",
        "g, bob, writers",
        "p, writers, bills, produce",
    ]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("p, root, *, *\np, alice, orders", "line 2: a rule is .* this one has 3 values"),
        ("p, root, *, *, x", "line 1: a rule is .* this one has 5 values"),
        ("Rules of 2026\np, root, *, *", "line 1: .* begins with 'Rules of 2026': remove it"),
        ("p, root, *, reed", "line 1: an action must be one of"),
        ("\n\np, root, a/b, produce", "line 3: a topic must be"),
        ("x, root, *, produce", "line 1: a rule is"),
        ("g, a, b\ng, b, a", "in a circle"),
        ('p, "root, *, *', "line 1"),
        (b"p, root, *, *\np, \xff, *, *", "line 2 is not UTF-8: save it as UTF-8"),
        ("p, root, *, *\n" + "# \n" * FILE_SIZE_MAX, "larger than"),
        ("", "has no ACL rule"),
        ("# all are gone\n\n", "has no ACL rule"),
    ],
)
def test_unusable_file_is_refused_with_reason(
    tmp_path: Path, text: str | bytes, problem: str
) -> None:
    with pytest.raises(ConfigurationInvalid, match=problem) as error:
        read(tmp_path, text)
    assert error.value.key == "--acl-policy"
    assert "policy.csv" in str(error.value)


def test_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationInvalid, match=r"policy\.csv cannot be read"):
        PolicyFile(DiskFileReader(), str(tmp_path / "policy.csv")).load()


def check_twice(file: PolicyFile, authorizer: Authorizer) -> None:
    file.refresh(authorizer)
    file.refresh(authorizer)


def rest(file: PolicyFile, authorizer: Authorizer) -> None:
    for _ in range(1 + RESTING_COUNT):
        file.refresh(authorizer)


def test_half_written_file_is_not_applied(tmp_path: Path) -> None:
    file, authorizer = read(tmp_path, TEXT)
    with (tmp_path / "policy.csv").open("w") as stream:
        for line in ("p, eve, *, consume", "p, root, *, *", "p, eve, bills, deny-consume"):
            print(line, file=stream, flush=True)
            file.refresh(authorizer)
            assert not authorizer.is_allowed("eve", Action.CONSUME, "bills")
    rest(file, authorizer)
    assert authorizer.is_allowed("eve", Action.CONSUME, "orders-1")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_file_that_is_replaced_at_each_check_applies(tmp_path: Path, encoding: str) -> None:
    file, authorizer = read(tmp_path, TEXT)
    rules = ["p, root, *, *", "p, bob, bills, consume"]
    for run in range(2):
        rules.reverse()
        (tmp_path / "next.csv").write_text("\n".join([f"# Run {run}", *rules]), encoding)
        (tmp_path / "next.csv").replace(tmp_path / "policy.csv")
        file.refresh(authorizer)
    assert not authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")


def test_file_whose_rules_never_rest_applies_late(tmp_path: Path, caplog) -> None:
    file, authorizer = read(tmp_path, TEXT)
    applied = []
    for check in range(1, 26):
        (tmp_path / "next.csv").write_text(f"p, root, *, *\np, job-{check}, bills, consume")
        (tmp_path / "next.csv").replace(tmp_path / "policy.csv")
        file.refresh(authorizer)
        if authorizer.is_allowed(f"job-{check}", Action.CONSUME, "bills"):
            applied.append(check)
    assert applied == [10, 20]
    assert not authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")
    assert caplog.text.count("changes at every check") == 2


def test_only_changed_file_is_reloaded(tmp_path: Path) -> None:
    file, authorizer = read(tmp_path, TEXT)
    told: list[None] = []
    authorizer.changed.append(lambda: told.append(None))
    check_twice(file, authorizer)
    assert told == []
    (tmp_path / "policy.csv").write_text(TEXT + "p, eve, bills, consume\n")
    check_twice(file, authorizer)
    assert told == [None]
    rest(file, authorizer)
    assert told == [None, None]
    assert authorizer.is_allowed("eve", Action.CONSUME, "bills")


@pytest.mark.parametrize("model", ["", MODEL])
def test_empty_file_with_model_does_not_allow_all(tmp_path: Path, model: str) -> None:
    with pytest.raises(ConfigurationInvalid, match="has no ACL rule"):
        read(tmp_path, "", model)


@pytest.mark.parametrize("text", ["p, root", None, "", "# none\n"])
def test_bad_reload_keeps_policy_and_logs_once(
    tmp_path: Path, text: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    file, authorizer = read(tmp_path, TEXT)
    path = tmp_path / "policy.csv"
    if text is None:
        path.unlink()
    else:
        path.write_text(text)
    for _ in range(3):
        file.refresh(authorizer)
    assert authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")
    assert not authorizer.is_allowed("eve", Action.CONSUME, "bills")
    said = [record.getMessage() for record in caplog.records]
    assert len(said) == 1
    assert "the node keeps the last policy" in said[0]
    path.write_text("p, eve, bills, consume\n")
    rest(file, authorizer)
    assert authorizer.is_allowed("eve", Action.CONSUME, "bills")


class FailingReader(DiskFileReader):
    """Has no descriptor for the file at `failing_path`."""

    failing_path = ""

    def read(self, path: str) -> FileContent:
        if path == self.failing_path:
            raise OSError(errno.EMFILE, "Too many open files")
        return super().read(path)


@pytest.mark.parametrize("name", ["policy.csv", "model.conf"])
def test_revocation_applies_after_failed_read(
    tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    _, authorizer = read(tmp_path, TEXT, MODEL)
    files = FailingReader()
    file = PolicyFile(files, str(tmp_path / "policy.csv"), str(tmp_path / "model.conf"))
    file.load()
    (tmp_path / "policy.csv").write_text("p, root, *, *\n")
    files.failing_path = str(tmp_path / name)
    for _ in range(3):
        file.refresh(authorizer)
    assert caplog.text.count("Too many open files") == 1
    assert authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")
    files.failing_path = ""
    check_twice(file, authorizer)
    assert not authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")


def test_changed_model_is_reloaded(tmp_path: Path) -> None:
    file, authorizer = read(tmp_path, TEXT, MODEL)
    (tmp_path / "model.conf").write_text(MODEL.replace('p.sub == "*"', 'r.sub == "eve"'))
    rest(file, authorizer)
    assert authorizer.is_allowed("eve", Action.PRODUCE, "orders-1")
