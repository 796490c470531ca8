"""Extracts the commands that the image, the compose services and the chart's pods would run.

A Dockerfile gives an `Image`.  With compose.yaml or a rendered chart, the image gives a list of
`Run`s.  A `Run` is one distlog command with its variables; the tests check it against the installed
program and start it.
"""

import json
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT
from tests.system.deploy.schemas import read_yaml

DEPLOY = ROOT / "deploy"
DOCKERFILE = DEPLOY / "docker" / "Dockerfile"
HEALTH = DEPLOY / "docker" / "health.py"
COMPOSE = DEPLOY / "docker" / "compose.yaml"
VARIABLE = re.compile(r"\$(\w+)|\$\{(\w+)\}")
# Kubernetes' syntax for variables in arguments.
POD_VARIABLE = re.compile(r"\$\((\w+)\)")


@dataclass(frozen=True, slots=True)
class Run:
    """One command line: the program's name, then its arguments."""

    name: str
    command: tuple[str, ...]
    variables: Mapping[str, str]

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments after `distlog`.  Fails for another program."""
        assert self.command[0] == "distlog", self.command
        return self.command[1:]


@dataclass(slots=True)
class Image:
    """The last stage of a Dockerfile."""

    instructions: list[tuple[str, str]]
    variables: dict[str, str] = field(default_factory=dict)
    entrypoint: list[str] = field(default_factory=list)
    health_command: list[str] = field(default_factory=list)
    user: str = "root"
    volumes: list[str] = field(default_factory=list)
    ports: list[str] = field(default_factory=list)

    def health(self) -> tuple[str, ...]:
        """Return the health check's command here: the image's script, run by this Python."""
        copied = f"{HEALTH.relative_to(DEPLOY.parent)} /opt/distlog/"
        assert ("COPY", copied) in self.instructions
        assert self.health_command == ["python", f"/opt/distlog/{HEALTH.name}"]
        return sys.executable, str(HEALTH)

    def run(self, name: str, arguments: Sequence[str], variables: Mapping[str, str]) -> Run:
        """Return the command of a container with these arguments and variables."""
        return Run(name, (*self.entrypoint, *arguments), {**self.variables, **variables})


def instructions_of(text: str) -> list[tuple[str, str]]:
    """Return the instructions of a Dockerfile, each with its text on one line."""
    lines = [line for line in text.splitlines() if not line.lstrip().startswith("#")]
    joined = re.sub(r"\s*\\\n\s*", " ", "\n".join(lines))
    found = [line.strip().partition(" ") for line in joined.splitlines() if line.strip()]
    return [(name.upper(), rest.strip()) for name, _, rest in found]


def read_image(path: Path = DOCKERFILE) -> Image:
    """Read the last stage.  Fails on an unknown instruction."""
    instructions = instructions_of(path.read_text("utf-8"))
    last = max(number for number, (name, _) in enumerate(instructions) if name == "FROM")
    image = Image(instructions)
    for name, rest in instructions[last + 1 :]:
        match name:
            case "ENV":
                for pair in shlex.split(rest):
                    key, _, value = pair.partition("=")
                    image.variables[key] = VARIABLE.sub(_kept_path, value)
            case "ENTRYPOINT":
                image.entrypoint = json.loads(rest)
            case "HEALTHCHECK":
                image.health_command = json.loads(rest.partition("CMD ")[2])
            case "USER":
                image.user = rest
            case "VOLUME":
                image.volumes = json.loads(rest)
            case "EXPOSE":
                image.ports = rest.split()
            case "LABEL" | "RUN" | "COPY" | "CMD" | "STOPSIGNAL":
                pass
            case _:
                raise AssertionError(f"what does {name} mean for a test?")
    return image


def _kept_path(match: re.Match[str]) -> str:
    """Keep references to the base image's PATH unexpanded.

    No other variable comes from the base.
    """
    assert match[1] == "PATH", match[0]
    return match[0]


def read_compose() -> Any:
    return read_yaml(COMPOSE.read_text("utf-8"))


def compose_services(image: Image) -> dict[str, Run]:
    """Return the command of each service of the compose file."""
    return {
        name: image.run(name, service["command"], service.get("environment", {}))
        for name, service in read_compose()["services"].items()
    }


def compose_commands() -> list[list[str]]:
    """Return the arguments of the `docker compose` commands in the file's header comment."""
    found = re.findall(r"docker compose --file (\S+) (.*)$", COMPOSE.read_text("utf-8"), re.M)
    assert {path for path, _ in found} == {"deploy/docker/compose.yaml"}
    return [shlex.split(rest) for _, rest in found]


def _value(variable: Mapping[str, Any], pod: Mapping[str, str]) -> str:
    """Return the value of a pod's variable.  For a secret, return its key."""
    match variable:
        case {"value": str(value)}:
            return value
        case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
            return pod[path]
        case {"valueFrom": {"secretKeyRef": {"key": key}}}:
            return f"{key}=secret"
    raise AssertionError(variable)


def pod_runs(stateful_set: Mapping[str, Any], image: Image) -> list[Run]:
    """Return the command of each pod of a StatefulSet."""
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    runs = []
    for ordinal in range(stateful_set["spec"]["replicas"]):
        name = f"{stateful_set['metadata']['name']}-{ordinal}"
        pod = {"metadata.name": name}
        variables = {each["name"]: _value(each, pod) for each in container["env"]}
        arguments = [
            POD_VARIABLE.sub(lambda match: variables[match[1]], each)  # noqa: B023 (used at once)
            for each in container["args"]
        ]
        runs.append(image.run(name, arguments, variables))
    return runs
