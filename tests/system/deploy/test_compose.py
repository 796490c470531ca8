"""The compose file is valid, and the installed program accepts its commands."""

import copy

import pytest

from tests.support.command_lines import check_command, read_settings
from tests.system.deploy.containers import (
    COMPOSE,
    DEPLOY,
    compose_commands,
    compose_services,
    read_compose,
    read_image,
)
from tests.system.deploy.schemas import compose_problems, read_yaml

IMAGE = read_image()
NODES = {name: run for name, run in compose_services(IMAGE).items() if run.command[1] == "serve"}


def test_file_matches_compose_schema() -> None:
    assert compose_problems(read_compose()) == []


def test_invalid_compose_file_is_detected() -> None:
    for path, value in ((("services", "n1", "volume"), []), (("services", "n1", "restart"), 1)):
        changed = copy.deepcopy(read_compose())
        changed[path[0]][path[1]][path[2]] = value
        assert len(compose_problems(changed)) == 1
    with pytest.raises(Exception, match="twice"):
        read_yaml("name: a\nname: b\n")


def test_three_nodes_differ_only_by_name() -> None:
    assert sorted(NODES) == ["n1", "n2", "n3"]
    for name, run in NODES.items():
        config = read_settings(run)
        assert config.node_id == name
        assert str(config.advertise) == f"{name}:8400"
        assert str(config.peer_advertise) == f"{name}:8401"
        assert [str(each) for each in config.join or ()] == [f"{each}:8400" for each in NODES]
        assert config.expect == len(NODES)
    assert len({str(run).replace(name, "?") for name, run in NODES.items()}) > 1
    assert len({"".join(run.arguments).replace(name, "?") for name, run in NODES.items()}) == 1


def test_each_node_has_own_data_volume() -> None:
    compose = read_compose()
    mounted = {name: compose["services"][name]["volumes"] for name in NODES}
    assert mounted == {name: [f"{name}:{IMAGE.volumes[0]}"] for name in NODES}
    assert sorted(compose["volumes"]) == sorted(NODES)


def test_host_is_told_the_published_port() -> None:
    for name, run in NODES.items():
        config = read_settings(run)
        inside, outside = config.kafka_advertise
        assert (inside, outside.host) == ((name, config.kafka_listen[0].port), "127.0.0.1")
        assert (
            read_compose()["services"][name]["ports"][0]
            == f"{outside}:{config.kafka_listen[1].port}"
        )


def test_grpc_is_published() -> None:
    port = read_settings(NODES["n1"]).listen.port
    assert f"127.0.0.1:18400:{port}" in read_compose()["services"]["n1"]["ports"]


def test_services_are_confined_and_publish_only_on_loopback() -> None:
    for service in read_compose()["services"].values():
        assert "user" not in service
        assert all(each.startswith("127.0.0.1:") for each in service.get("ports", ()))
        assert (service["read_only"], service["cap_drop"]) == (True, ["ALL"])
        assert "no-new-privileges:true" in service["security_opt"]


def test_only_nodes_have_health_check() -> None:
    services = read_compose()["services"]
    assert services["client"]["healthcheck"] == {"disable": True}
    assert IMAGE.health_command
    for name in NODES:
        assert not {"test", "disable"} & services[name]["healthcheck"].keys()


def test_image_is_built_from_this_repository() -> None:
    build = read_compose()["services"]["n1"]["build"]
    context = (COMPOSE.parent / build["context"]).resolve()
    assert context == DEPLOY.parent
    assert (context / build["dockerfile"]).is_file()


def test_commands_in_comments_are_valid() -> None:
    commands = compose_commands()
    assert commands[0][0] == "up"
    client = read_compose()["services"]["client"]
    given = [each[each.index("client") + 1 :] for each in commands if "client" in each]
    assert len(given) == 2
    for arguments in (client["command"], *given):
        check_command(arguments, {**IMAGE.variables, **client["environment"]})
