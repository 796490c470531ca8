"""`distlog quota`, and the methods of the client behind it."""

import json

import pytest

from distlog.cli.admin import quota
from distlog.client import Client
from distlog.errors import ConfigurationInvalid, InvalidRequest
from tests.support.commands import parsed
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("set --producer-byte-rate 1", "--client-id is required"),
        ("remove", "--client-id is required"),
        ("set --subject a", "name --producer-byte-rate"),
        ("set --subject a --consumer-byte-rate 0", "must be from 1"),
        ("set --subject a --request-percentage nan", "above 0, or none"),
    ],
)
def test_mistakes_are_named(arguments: str, problem: str) -> None:
    with pytest.raises(ConfigurationInvalid, match=problem):
        quota.run(parsed(quota, None, *arguments.split()))


@run_by(serve)
async def test_quotas_are_set_shown_and_removed(
    server: Serving, *, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"127.0.0.1:{server.port}"

    async def said(arguments: str) -> str:
        await quota.act(parsed(quota, None, *arguments.split(), "--server", address))
        return capsys.readouterr().out

    assert await said("list") == f"{quota.NO_QUOTAS}\n"
    await said("set --subject * --producer-byte-rate 5MiB/s --consumer-byte-rate 1000")
    await said("set --subject * --consumer-byte-rate none --request-percentage 12.5%")
    rows = (await said("set --client-id app --consumer-byte-rate 2KiB")).splitlines()[1:]
    assert [" ".join(each.split()) for each in rows] == [
        "* - 5.0 MiB/s - 12.5 %",
        "- app - 2.0 KiB/s -",
    ]
    (left,) = json.loads(await said("remove --subject * --json"))["quotas"]
    assert (left["client_id"], left["consumer_byte_rate"]) == ("app", 2048)
    with pytest.raises(InvalidRequest, match="ASCII"):
        Client(address, client_id="ü")
    async with Client(address, client_id="app") as client:
        for _ in range(2):
            await client.produce("", bytes(900_000))
        async with client.consume() as records:
            # The second record is due in minutes, so the client stays active.
            await anext(aiter(records))
            rows = [each.split() for each in (await said("usage")).splitlines()]
        assert any(each[1:3] == ["ANONYMOUS", "app"] and "2.0" in each for each in rows)
        for wrong in ({"subject": "a" * 256}, {}, {"subject": "\ud800"}):
            with pytest.raises(InvalidRequest):
                await client.set_quota(**wrong, producer_byte_rate=1)
        with pytest.raises(InvalidRequest, match="changes nothing"):
            await client.set_quota(subject="a")
