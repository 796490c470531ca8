"""The flags of shards."""

import pytest

from distlog.errors import ConfigurationInvalid
from distlog.node.config import load
from distlog.node.config.kinds import parse_shards
from distlog.security.files import DiskFileReader
from distlog.security.policy_file import PolicyFile

FURTHER = {"node_id": "a", "shard": "1", "first_shard": "first:8401"}


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ({"shard": "2"}, "--first-shard.*required with --shard 2"),
        ({"first_shard": "first:8401"}, "belongs to shard 0: add --shard"),
        (FURTHER | {"shard": "16"}, "from 0 to 15"),
        (FURTHER | {"join": "first:8401"}, "another flag gives to shard 1"),
        (FURTHER | {"first_shard": "127.0.0.1:8401"}, "another flag gives to shard 1"),
        (FURTHER | {"peer_listen": "0.0.0.0:1", "insecure": "true"}, "--peer-advertise"),
        ({"default_shards": "1,16"}, "--default-shards.*from 0 to 15"),
        ({"default_shards": ""}, "--default-shards"),
    ],
)
def test_wrong_flag_is_explained(flags, problem):
    with pytest.raises(ConfigurationInvalid, match=problem):
        load(flags, {})


def test_default_shards_take_text_numbers_and_lists():
    assert [parse_shards(each) for each in ("all", "1, 2", 3, [1, 2])] == ["all", "1,2", "3", "1,2"]


def test_policy_files_are_compared_by_their_rules(tmp_path):
    def content(text):
        (tmp_path / "policy").write_text(text)
        file = PolicyFile(DiskFileReader(), str(tmp_path / "policy"))
        file.load()
        return file.content

    both = content("p, a, *, produce\np, b, *, consume\n")
    assert content("# Readers first.\np,b,*,consume\n\np,a,*,produce") == both
    assert content("p, a, *, produce\n") != both
