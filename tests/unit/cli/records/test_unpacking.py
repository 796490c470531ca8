"""`distlog produce` unpacks gzip, and writes no pieces of a binary file."""

import asyncio
import bz2
import gzip
import io
import json
import lzma
import os
import tarfile
import tempfile
import zipfile
import zlib
from contextlib import aclosing
from pathlib import Path
from random import Random

import fastavro
import pyarrow as pa
import pytest
from pyarrow import orc, parquet

from distlog.cli.records import produce
from distlog.cli.records.file_kinds import binary_problem, checked_lines
from distlog.cli.records.lines import TextConversion, read_lines
from distlog.cli.records.unpacking import COPYING, STEP_SIZE, Chunks, gunzipped, unpacked
from distlog.errors import InvalidRequest
from tests.support.commands import parsed
from tests.support.fake_cluster import FakeCluster


async def error_of(cluster: FakeCluster, directory: Path, content: bytes, *flags: str) -> str:
    path = directory / "input"
    path.write_bytes(content)
    summary = produce.ProduceSummary()
    await produce.produce(parsed(produce, cluster, str(path), *flags), summary)
    return summary.error or ""


async def in_chunks(data: bytes, size: int) -> Chunks:
    for start in range(0, len(data), size):
        yield data[start : start + size]
        yield None


@pytest.mark.parametrize(
    ("flags", "content", "values"),
    [
        ((), b"", []),
        ((), "a\r\nb".encode("utf-16"), [b"a", b"b"]),
        (("--expected-offset", "0"), b"a\nb\n", [b"a", b"b"]),
        (("--format", "json"), b'{"value": "a"}\n', [b"a"]),
        (("--format", "csv"), b"a,b\nx,y\n", [b'{"a": "x", "b": "y"}']),
    ],
)
async def test_gzip_is_unpacked(tmp_path: Path, flags, content, values) -> None:
    members = gzip.compress(content[:1]) + gzip.compress(content[1:]) + bytes(9)
    async with FakeCluster() as cluster:
        assert await error_of(cluster, tmp_path, members, *flags) == ""
        assert cluster.log == values


async def test_exact_keeps_gzip(tmp_path: Path) -> None:
    packed = gzip.compress(b"a\n", mtime=0)
    async with FakeCluster() as cluster:
        assert await error_of(cluster, tmp_path, packed, "--exact") == ""
        assert b"\n".join(cluster.log) == packed


async def test_damaged_file_writes_nothing(tmp_path: Path) -> None:
    packed = gzip.compress(b"a line\n" * STEP_SIZE)
    async with FakeCluster() as cluster:
        assert "truncated" in await error_of(cluster, tmp_path, packed[:-1])
        assert "damaged" in await error_of(cluster, tmp_path, packed[:-8] + bytes(8))
        assert "damaged" in await error_of(cluster, tmp_path, packed + b"more\n")
        assert "gunzip" in await error_of(cluster, tmp_path, packed, "--format", "parquet")
        assert cluster.log == []


async def from_pipe(data: bytes, said: list[str]) -> list[bytes]:
    """Return the first lines that a pipe with these bytes gives."""
    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)
    with io.FileIO(reading):
        async with aclosing(read_lines(reading, TextConversion(said.append))) as lines:
            return await anext(lines)


async def test_pipe_is_checked_before_its_first_line() -> None:
    packed = gzip.compress(b"a\nb\n")
    said: list[str] = []
    assert await from_pipe(packed, said) == [b"a", b"b"]
    for damaged in packed[:-1], packed[:-8] + bytes(8), packed + b"more\n":
        with pytest.raises(InvalidRequest, match=r"truncated|damaged"):
            await from_pipe(damaged, said)
    assert said == [COPYING] * 4


async def test_endless_gzip_is_announced_at_once() -> None:
    packer = zlib.compressobj(wbits=31)
    reading, writing = os.pipe()
    os.write(writing, packer.compress(b"line\n") + packer.flush(zlib.Z_SYNC_FLUSH))
    is_said = asyncio.Event()
    with io.FileIO(reading), io.FileIO(writing, "w") as end:
        async with aclosing(read_lines(reading, TextConversion(lambda _: is_said.set()))) as lines:
            first = asyncio.ensure_future(anext(lines))
            await is_said.wait()
            assert not first.done()
            end.write(packer.flush())
            end.close()
            assert await first == [b"line"]


@pytest.mark.parametrize("path", ["/dev/full", "/no/such/directory"])
async def test_failed_copy_names_zcat(monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda: io.FileIO(path, "r+"))
    with pytest.raises(InvalidRequest, match=r"cannot be copied.*zcat"):
        await from_pipe(gzip.compress(b"a\n"), [])


async def test_expansion_comes_in_steps() -> None:
    for size in 20 * STEP_SIZE, 20 * STEP_SIZE + 1:
        packed = gzip.compress(bytes(size)) * 2
        sizes = [len(each) async for each in gunzipped(in_chunks(packed, STEP_SIZE)) if each]
        assert (sum(sizes), max(sizes)) == (2 * size, STEP_SIZE)


@pytest.mark.seeds(20, sample=2)
async def test_mutated_gzip_is_right_or_refused(seed: int) -> None:
    random = Random(seed)
    for _ in range(100):
        parts = [bytes(random.choices(b"ab\n", k=random.randrange(300))) for _ in range(3)]
        data = bytearray(b"".join(gzip.compress(each, mtime=0) for each in parts))
        is_changed = random.random() < 0.7
        if is_changed:
            start = random.randrange(3, len(data))
            data[start : start + random.choice([0, 1, 999])] = random.randbytes(random.randrange(2))
        with io.FileIO(os.devnull) as device:
            chunks = in_chunks(bytes(data), random.choice([1, 7, 999]))
            chunks = unpacked(device.fileno(), chunks, lambda _: None)
            try:
                content = b"".join([each async for each in chunks if each])
            except InvalidRequest:
                assert is_changed
            else:
                assert content == gzip.decompress(data)


def binary_files() -> dict[str, bytes]:
    """Return files of the real libraries, by a word of their refusal."""
    table = pa.table({"id": [1, 2]})
    files = {name: io.BytesIO() for name in ("Avro", "ORC", "Parquet", "Arrow", "ZIP", "tar")}
    fastavro.writer(files["Avro"], "int", [1, 2])
    orc.write_table(table, files["ORC"])
    parquet.write_table(table, files["Parquet"])
    with pa.ipc.new_stream(files["Arrow"], table.schema) as stream:
        stream.write(table)
    with zipfile.ZipFile(files["ZIP"], "w") as archive:
        archive.writestr("a", "a\n")
    with tarfile.open(fileobj=files["tar"], mode="w") as tar:
        tar.addfile(tarfile.TarInfo("a"))
    return {name: file.getvalue() for name, file in files.items()} | {
        "zstd": pa.compress(b"a\n", "zstd", asbytes=True),
        "lz4": pa.compress(b"a\n", "lz4", asbytes=True),
        "xz": lzma.compress(b"a\n"),
        "bzip2": bz2.compress(b"a\n"),
        "gunzip": gzip.compress(gzip.compress(b"a\n")),
    }


@pytest.mark.parametrize("input_format", ["lines", "json", "csv"])
async def test_binary_files_are_refused(tmp_path: Path, input_format: str) -> None:
    async with FakeCluster() as cluster:
        for word, content in binary_files().items():
            for data in content, gzip.compress(content):
                assert word in await error_of(cluster, tmp_path, data, "--format", input_format)
        assert cluster.log == []


def test_words_are_no_signatures() -> None:
    for word in b"ORC", b"ORCL,7", b"PAR1", b"PARENT", b"BZh9", b"Object", b"PK", b"ARROW1":
        assert binary_problem((word + b"\n") * 200) == ""


async def passed(*parts: list[bytes]) -> list[list[bytes]]:
    """Return what passes the check of an input whose lines arrive in these lists."""

    async def read():
        for lines in parts:
            yield lines

    return [lines async for lines in checked_lines(read())]


async def test_only_json_over_several_lines_is_refused() -> None:
    documents = [json.dumps(each, indent=2) for each in ({"a": 1}, [{"a": 1}], [1, 2])]
    documents += ['\n[{"a": 1},\r\n\n{"a": 2}]', '{"a": [\n1]}', '{\n"a": "%s"}' % ("x" * 2**21)]
    others = ["{}\n{}", "1\n2", "[INFO] a\n[INFO] b", "{\nint a;", '{"a": 1,\n{"a": 2}', "[1]\n"]
    others += ["[", "\n\n", '"a"\n"b"', "[" * 100_000 + "\na", "1%\r2%\ndone", "a\r"]
    for text in (*documents, *others):
        lines = text.encode().split(b"\n")
        for parts in ([lines], [[line] for line in lines]):
            if text in documents:
                with pytest.raises(InvalidRequest, match="JSON document"):
                    await passed(*parts)
            else:
                assert [line for each in await passed(*parts) for line in each] == lines


async def test_live_input_waits_only_behind_unfinished_json() -> None:
    for line in (b"a", b'{"a": 1}', b"[INFO] a"):
        assert await passed([line], [b"b"]) == [[line], [b"b"]]
    for line in (b"", b"1%\r2%"):
        assert await passed([line], [], [b"b"]) == [[line], [], [b"b"]]
    with pytest.raises(InvalidRequest, match="JSON document"):
        await passed([b"["], [], [b"1"])


@pytest.mark.parametrize(
    ("content", "remedy"),
    [
        (b"[\n 1\n]\n", "jq -c"),
        ("[\r\n 1\r\n]".encode("utf-16"), "jq -c"),
        (b"a\rb\r", "tr '"),
        (b"a\rb\n", "tr '"),
        ("a\rb".encode("utf-16"), "tr '"),
    ],
    ids=repr,
)
async def test_lines_that_are_no_records_need_exact(tmp_path: Path, content, remedy) -> None:
    ways = (), ("--key", "k"), ("--format", "json"), ("--expected-offset", "0")
    async with FakeCluster() as cluster:
        for flags in ways:
            assert remedy in await error_of(cluster, tmp_path, content, *flags)
        assert remedy in await error_of(cluster, tmp_path, gzip.compress(content))
        assert cluster.log == []
        assert await error_of(cluster, tmp_path, content, "--exact") == ""
        assert b"\n".join(cluster.log) == content.removesuffix(b"\n")
