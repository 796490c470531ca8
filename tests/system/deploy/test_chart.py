"""The rendered chart's objects are valid and consistent, and distlog accepts its commands."""

import copy
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from distlog import __version__
from distlog.base.tracing.settings import tracing_settings
from distlog.node.config import ServeConfig
from distlog.node.config.table import VOTER_COUNT_MAX
from distlog.state.configuration import MEMBER_COUNT_MAX
from distlog.state.ids import SHARD_COUNT_MAX
from tests.support.command_lines import check_command, read_settings
from tests.support.release_data import RELEASE_LEVELS
from tests.support.released import LAST_RELEASE
from tests.system.deploy.charts import (
    ALL_CASES,
    AZURE_CASE,
    CASES,
    CHART,
    GOOGLE_CASE,
    JOURNAL_CASES,
    PLACED_CASE,
    RENDERED_DIGEST,
    SHARDS_CASE,
    STORE_CASES,
    UPGRADE_CASES,
    Case,
    chart_digest,
    notes_of,
    objects_of,
    read_rendered,
    render,
)
from tests.system.deploy.containers import DEPLOY, pod_runs, read_image
from tests.system.deploy.schemas import (
    kubernetes_problems,
    read_documents,
    read_yaml,
    values_problems,
)

IMAGE = read_image()
TAKEN = [case for case in CASES if not case.is_refused]
REFUSED = [case for case in CASES if case.is_refused]
each_case = pytest.mark.parametrize("case", TAKEN, ids=lambda case: case.name)


def of_kind(case: Case, kind: str) -> list[Any]:
    return [each for each in objects_of(case) if each["kind"] == kind]


def stateful_set(case: Case) -> Any:
    (found,) = of_kind(case, "StatefulSet")
    return found


def settings_of(case: Case) -> dict[str, ServeConfig]:
    """Return each pod's settings, by pod name."""
    runs = pod_runs(stateful_set(case), IMAGE)
    return {run.name: read_settings(run) for run in runs}


def values() -> Any:
    return read_yaml((CHART / "values.yaml").read_text("utf-8"))


def schema() -> Any:
    return json.loads((CHART / "values.schema.json").read_text("utf-8"))


# --- The rendered files are current ---------------------------------------------------------------


def test_rendered_files_match_current_chart() -> None:
    rendered = RENDERED_DIGEST.read_text("utf-8").strip()
    assert rendered == chart_digest(), "the chart has changed: run `make chart`, which needs Helm"


@pytest.mark.parametrize("case", ALL_CASES, ids=lambda case: case.name)
def test_helm_reproduces_rendered_files(case: Case) -> None:
    helm = shutil.which("helm")
    if helm is None:
        pytest.skip("there is no helm here: what it rendered before is tested")
    assert render(helm, case) == read_rendered(case)


# --- Values ---------------------------------------------------------------------------------------


def test_default_values_match_schema() -> None:
    assert values_problems(schema(), values()) == []


def released_values(version: str) -> str:
    return (Path(__file__).with_name("released_values") / f"{version}.yaml").read_text("utf-8")


def filled(given: Any, defaults: Any) -> Any:
    if not isinstance(given, dict):
        return given
    return defaults | {key: filled(each, defaults.get(key, {})) for key, each in given.items()}


@pytest.mark.parametrize("version", RELEASE_LEVELS)
def test_template_has_defaults_that_a_release_lacks(version: str) -> None:
    template = (CHART / "templates" / "_defaults.tpl").read_text("utf-8")
    (later,) = re.findall(r'"distlog.laterValues" -}}(.*?){{', template, re.S)
    released = read_yaml(released_values(version))
    assert values_problems(schema(), released) == []
    assert filled(released, read_yaml(later)) == values()


@pytest.mark.parametrize("version", ["0.1.0", LAST_RELEASE])
def test_helm_takes_values_of_a_release(version: str) -> None:
    helm = shutil.which("helm")
    if helm is None:
        pytest.skip("there is no helm here: the template's defaults are tested")
    for case in (
        *TAKEN,
        *JOURNAL_CASES[:2],
        *STORE_CASES,
        AZURE_CASE,
        GOOGLE_CASE,
        SHARDS_CASE,
        PLACED_CASE,
    ):
        assert render(helm, case, released_values(version)) == read_rendered(case)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("replicas", 1),
        ("expect", 16),
        ("expect", 1),
        ("shards", 0),
        ("shards", SHARD_COUNT_MAX + 1),
        ("replica", 3),
        ("insecure", "yes"),
        ("extraArgs", ["serve"]),
        ("extraEnv", [{"name": "NODE_ID", "value": "another"}]),
        ("extraEnv", [{"name": "OTEL_TRACES_SAMPLER_ARG", "value": 0.01}]),
        ("storage", {"size": "10"}),
        ("tls", {"secretName": "a", "certKey": "../x/y", "keyKey": "b", "caKey": "c"}),
        ("disruptionBudget", {"maxUnavailable": "50%"}),
    ],
)
def test_invalid_value_is_refused(name: str, value: Any) -> None:
    assert values_problems(schema(), {**values(), name: value}) != []


def test_replica_limit_matches_member_limit() -> None:
    limits = {name: schema()["properties"][name]["maximum"] for name in ("replicas", "expect")}
    assert limits == {"replicas": MEMBER_COUNT_MAX, "expect": VOTER_COUNT_MAX}


def leaves(path: str, value: Any, used: set[str]) -> list[str]:
    """Return the paths below a value, down to those that the templates use as a whole."""
    if path in used or not isinstance(value, dict) or not value:
        return [path]
    return [leaf for key in value for leaf in leaves(f"{path}.{key}", value[key], used)]


def test_every_value_is_used_and_in_schema() -> None:
    templates = "".join(path.read_text("utf-8") for path in (CHART / "templates").iterdir())
    used = set(re.findall(r"\.Values((?:\.\w+)+)", templates))
    for name, value in values().items():
        assert name in schema()["properties"]
        assert any(each == f".{name}" or each.startswith(f".{name}.") for each in used), name
        if isinstance(value, dict) and f".{name}" not in used:
            assert set(leaves(f".{name}", value, used)) == {
                each for each in used if each.startswith(f".{name}.")
            }


def test_helm_refuses_invalid_values() -> None:
    said = {case.name: read_rendered(case) for case in REFUSED}
    assert "give tls.secretName" in said["refused-undecided"]
    assert "mutually exclusive" in said["refused-both"]
    assert "give serviceMonitor.tls.secretName" in said["refused-monitor"]
    assert "backup.claimName belong together" in said["refused-no-claim"]
    assert "give objectStore.secretName" in said["refused-no-keys"]
    assert "needs the storage account" in said["refused-no-account"]
    assert "give backup.tls.secretName" in said["refused-no-client"]
    assert "replicas must be at least expect" in said["refused-too-few"]
    assert "'replica' not allowed" in said["refused-unknown"]


# --- Objects --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "case",
    [*TAKEN, *JOURNAL_CASES[:2], *STORE_CASES, AZURE_CASE, GOOGLE_CASE],
    ids=lambda case: case.name,
)
def test_every_object_is_valid_for_kubernetes(case: Case) -> None:
    assert {each["metadata"]["name"]: kubernetes_problems(each) for each in objects_of(case)} == {
        each["metadata"]["name"]: [] for each in objects_of(case)
    }


def test_invalid_object_is_detected() -> None:
    changed = copy.deepcopy(stateful_set(TAKEN[0]))
    (container,) = changed["spec"]["template"]["spec"]["containers"]
    container["livenessProbe"]["httpGet"]["paht"] = "/livez"
    container["resources"]["limits"]["memory"] = ["2Gi"]
    changed["spec"]["replicas"] = "3"
    assert len(kubernetes_problems(changed)) == 3
    assert kubernetes_problems({"apiVersion": "v1", "kind": "Pot"}) != []


@each_case
def test_services_and_budget_select_pods(case: Case) -> None:
    labels = stateful_set(case)["spec"]["template"]["metadata"]["labels"].items()
    selectors = [each["spec"]["selector"] for each in of_kind(case, "Service")]
    selectors += [
        each["spec"]["selector"]["matchLabels"]
        for each in objects_of(case)
        if each["kind"] in ("StatefulSet", "PodDisruptionBudget")
    ]
    assert len(selectors) == 5
    assert all(each.items() <= labels for each in selectors)


@each_case
def test_named_ports_exist_in_container(case: Case) -> None:
    (container,) = stateful_set(case)["spec"]["template"]["spec"]["containers"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    for service in of_kind(case, "Service"):
        for port in service["spec"]["ports"]:
            assert ports[port["targetPort"]] == port["port"]
    (config, *_) = settings_of(case).values()
    assert ports["grpc"] == config.listen.port
    assert ports["peer"] == config.peer_listen.port
    assert config.http_listen is not None
    assert ports["http"] == config.http_listen.port
    kafka_ports = [port for name, port in ports.items() if name.startswith("kafka")]
    assert kafka_ports == [each.port for each in config.kafka_listen]
    scheme = "HTTP" if config.tls_cert is None else "HTTPS"
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert container[probe]["httpGet"]["port"] == "http"
        assert container[probe]["httpGet"]["scheme"] == scheme


@each_case
def test_headless_service_lists_unready_pods(case: Case) -> None:
    name = stateful_set(case)["spec"]["serviceName"]
    (service,) = [each for each in of_kind(case, "Service") if each["metadata"]["name"] == name]
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"] is True


@each_case
def test_pods_start_together_and_keep_majority(case: Case) -> None:
    assert stateful_set(case)["spec"]["podManagementPolicy"] == "Parallel"
    (budget,) = of_kind(case, "PodDisruptionBudget")
    assert budget["spec"]["maxUnavailable"] == 1


@each_case
def test_monitor_selects_service_and_uses_tls(
    case: Case,
) -> None:
    (monitor,) = of_kind(case, "ServiceMonitor")
    selector = monitor["spec"]["selector"]["matchLabels"].items()
    (service,) = [
        each for each in of_kind(case, "Service") if selector <= each["metadata"]["labels"].items()
    ]
    (endpoint,) = monitor["spec"]["endpoints"]
    assert endpoint["port"] in [each["name"] for each in service["spec"]["ports"]]
    # Alerts use this label to tell clusters in one namespace apart.
    instance = service["metadata"]["labels"]["app.kubernetes.io/instance"]
    assert endpoint["relabelings"] == [{"targetLabel": "release", "replacement": instance}]
    if case.name == "everything":
        assert monitor["metadata"]["labels"]["release"] == "prometheus"
    job = service["metadata"]["labels"][monitor["spec"]["jobLabel"]]
    rules = (DEPLOY / "prometheus" / "distlog.rules.yml").read_text("utf-8")
    assert set(re.findall(r'job="([^"]*)"', rules)) == {job}
    (config, *_) = settings_of(case).values()
    assert (endpoint["scheme"] == "https") == (config.tls_cert is not None)
    assert ("tlsConfig" in endpoint) == (config.tls_cert is not None)
    secrets = {"tls": "distlog-tls", "everything": "prometheus-tls"}
    if "tlsConfig" in endpoint:
        shown = endpoint["tlsConfig"]
        assert shown["serverName"] == "distlog.default.svc"
        assert shown["cert"]["secret"] == {"name": secrets[case.name], "key": "tls.crt"}
        assert shown["keySecret"] == {"name": secrets[case.name], "key": "tls.key"}
        assert shown["ca"]["secret"] == {"name": secrets[case.name], "key": "ca.crt"}


# --- Pods -----------------------------------------------------------------------------------------


@each_case
def test_pod_is_confined_and_has_time_to_stop(case: Case) -> None:
    pod = stateful_set(case)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    user, _, group = IMAGE.user.partition(":")
    security = pod["securityContext"]
    assert security["runAsNonRoot"] is True
    assert (security["runAsUser"], security["fsGroup"]) == (int(user), int(group))
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    assert pod["automountServiceAccountToken"] is (
        "automountServiceAccountToken=true" in case.values
    )
    assert pod["enableServiceLinks"] is False
    assert pod["terminationGracePeriodSeconds"] >= 10
    mounts = {each["mountPath"]: each for each in container["volumeMounts"]}
    assert [path for path, each in mounts.items() if not each.get("readOnly")] == IMAGE.volumes


@each_case
def test_pods_differ_only_by_name(case: Case) -> None:
    runs = pod_runs(stateful_set(case), IMAGE)
    assert len(runs) >= 3
    assert len({part for run in runs for part in run.arguments if "--join=" in part}) == 1
    others = [[part for part in run.arguments if "--join=" not in part] for run in runs]
    named = [(run.name, " ".join(rest)) for run, rest in zip(runs, others, strict=True)]
    assert len({rest.replace(name, "?") for name, rest in named}) == 1
    for name, config in settings_of(case).items():
        assert config.node_id == name
        assert config.advertise is not None
        assert config.peer_advertise is not None
        assert config.advertise.host == config.peer_advertise.host
        domain = f"{stateful_set(case)['spec']['serviceName']}.default.svc"
        assert config.advertise.host == f"{name}.{domain}"
        # Every pod is given the advertised names of the pods that form the cluster.
        first = [f"{each.name}.{domain}:8400" for each in runs[:3]]
        assert [str(each) for each in config.join or ()] == first
        assert config.expect == len(first)
        assert [config.data_dir] == IMAGE.volumes
        assert not config.bootstrap


@each_case
def test_certificates_come_from_secret(case: Case) -> None:
    pod = stateful_set(case)["spec"]["template"]["spec"]
    mounts = {each["name"]: each["mountPath"] for each in pod["containers"][0]["volumeMounts"]}
    if case.name == "insecure":
        assert mounts.keys() == {"data"}
        assert "volumes" not in pod
    else:
        ((secret),) = [each["secret"] for each in pod["volumes"]]
        assert secret["secretName"] == "distlog-tls"
        assert not secret["defaultMode"] & 0o077
    for name, config in settings_of(case).items():
        assert config.insecure == (case.name == "insecure")
        if not config.insecure:
            names = ("tls.crt", "tls.key", "ca.crt")
            if case.name == "everything":
                names = (f"{name}.pem", f"{name}.key", "ca.pem")
            files = (config.tls_cert, config.tls_key, config.tls_ca)
            assert files == tuple(f"{mounts['tls']}/{each}" for each in names)


@each_case
def test_extra_flag_reaches_every_node(case: Case) -> None:
    wanted = "os" if case.name == "everything" else "fsync"
    assert {config.durability for config in settings_of(case).values()} == {wanted}


@each_case
def test_extra_variable_reaches_every_node(case: Case) -> None:
    found = {
        (wanted.exporter, run.variables.get("OTEL_EXPORTER_OTLP_HEADERS"))
        for run in pod_runs(stateful_set(case), IMAGE)
        for wanted in [tracing_settings(run.variables)]
    }
    assert found == {("otlp", "headers=secret") if case.name == "everything" else ("none", None)}


def test_pods_only_join_if_expect_is_zero() -> None:
    found = {(each.expect, len(each.join or ())) for each in settings_of(STORE_CASES[1]).values()}
    assert found == {(None, 3)}


@pytest.mark.parametrize("case", JOURNAL_CASES[:2], ids=lambda case: case.name)
def test_journal_moves_between_the_pods_volumes(case: Case) -> None:
    (nodes,) = [each["spec"] for each in objects_of(case) if each["kind"] == "StatefulSet"]
    pod = nodes["template"]["spec"]
    journal = "/var/lib/distlog-journal"
    (mover,) = pod["initContainers"]
    (node,) = pod["containers"]
    check_command(mover["args"], {})
    assert mover["volumeMounts"] == node["volumeMounts"]
    assert {"name": "journal", "mountPath": journal} in node["volumeMounts"]
    assert [each["metadata"]["name"] for each in nodes["volumeClaimTemplates"]] == [
        "data",
        "journal",
    ]
    found = {each.journal_dir for each in settings_of(case).values()}
    wanted = (f"--to={journal}", {journal}) if case.name == "journal-out" else ("--back", {None})
    assert (mover["args"][-1], found) == wanted


def test_restore_job_fills_the_first_pods_claim() -> None:
    claim, job = read_documents((CHART.with_name("restore.yaml")).read_text("utf-8"))
    (template,) = stateful_set(TAKEN[0])["spec"]["volumeClaimTemplates"]
    assert claim["metadata"] == {**template["metadata"], "name": "data-distlog-0"}
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"REGISTRY/distlog:{__version__}"
    check_command(container["args"], IMAGE.variables)


def test_chart_version_matches_package() -> None:
    assert read_yaml((CHART / "Chart.yaml").read_text("utf-8"))["appVersion"] == __version__


@each_case
def test_command_in_notes_is_valid(case: Case) -> None:
    ((pod, command),) = re.findall(r"exec (\S+) -- distlog (.*)$", notes_of(case), re.M)
    # As everywhere in the cluster, the certificates name this host.
    host = "distlog.default.svc:8400"
    files = {}
    if not (config := settings_of(case)[pod]).insecure:
        names = {"ca": config.tls_ca, "cert": config.tls_cert, "key": config.tls_key}
        files = {f"--tls-{name}": path for name, path in names.items()}
    given = [f"{flag} {path}" for flag, path in files.items()]
    assert command == " ".join(["cluster status --server", host, *given])
    check_command(command.split(), IMAGE.variables)
    assert ("Nothing is encrypted" in notes_of(case)) == config.insecure


# --- Object store and backups ---------------------------------------------------------------------


def mounted(pod: Any, container: Any) -> dict[str, Any]:
    """Return a container's volumes by their paths, without the claims of the StatefulSet."""
    volumes = {each["name"]: each for each in pod["volumes"]}
    mounts = [each for each in container["volumeMounts"] if each["name"] != "data"]
    return {each["mountPath"]: volumes[each["name"]] for each in mounts}


def test_nodes_get_the_object_store() -> None:
    s3, directories = STORE_CASES
    for case, url in ((s3, "s3://logs/history?credentials=machine"), (directories, "/history")):
        assert {each.object_store for each in settings_of(case).values()} == {url}
    assert stateful_set(s3)["spec"]["template"]["spec"]["serviceAccountName"] == "nodes"
    pod = stateful_set(directories)["spec"]["template"]["spec"]
    volume = mounted(pod, pod["containers"][0])["/history"]
    assert volume["persistentVolumeClaim"] == {"claimName": "history"}


@pytest.mark.parametrize("case", STORE_CASES, ids=lambda case: case.name)
def test_job_backs_up_and_then_prunes(case: Case) -> None:
    (job,) = of_kind(case, "CronJob")
    template = job["spec"]["jobTemplate"]["spec"]["template"]
    pod = template["spec"]
    nodes = stateful_set(case)["spec"]
    (backup,) = pod["initContainers"]
    (prune,) = pod["containers"]
    url = backup["args"][1]
    assert prune["args"][:3] == ["backup", "prune", url]
    assert pod["securityContext"] == nodes["template"]["spec"]["securityContext"]
    assert not nodes["selector"]["matchLabels"].items() <= template["metadata"]["labels"].items()
    for container in (backup, prune):
        check_command(container["args"], IMAGE.variables)
        volumes = mounted(pod, container)
        if url.startswith("s3://"):
            assert container["envFrom"] == [{"secretRef": {"name": "backup-keys"}}]
            assert volumes["/etc/distlog/tls"]["secret"]["secretName"] == "backup-tls"
        else:
            assert volumes[url]["persistentVolumeClaim"] == {"claimName": "backups"}


def test_azure_gets_variables_or_labels() -> None:
    (node,) = stateful_set(AZURE_CASE)["spec"]["template"]["spec"]["containers"]
    assert "--object-store=az://logs/history?account=team" in node["args"]
    assert node["envFrom"] == [{"secretRef": {"name": "history-keys"}}]
    (job,) = of_kind(AZURE_CASE, "CronJob")
    template = job["spec"]["jobTemplate"]["spec"]["template"]
    assert template["metadata"]["labels"]["identity"] == "backups"


def test_google_gets_its_key_as_a_file() -> None:
    (job,) = of_kind(GOOGLE_CASE, "CronJob")
    owners = {"history-keys": stateful_set(GOOGLE_CASE), "backup-keys": job["spec"]["jobTemplate"]}
    variable = {"name": "GOOGLE_APPLICATION_CREDENTIALS", "value": "/etc/distlog/store/key.json"}
    for secret, owner in owners.items():
        pod = owner["spec"]["template"]["spec"]
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            assert variable in container["env"]
            assert "envFrom" not in container
            assert mounted(pod, container)["/etc/distlog/store"]["secret"]["secretName"] == secret


@each_case
def test_no_backups_by_default(case: Case) -> None:
    assert of_kind(case, "CronJob") == []


# --- Shards ---------------------------------------------------------------------------------------


def settings_by_shard() -> list[list[ServeConfig]]:
    sets = of_kind(SHARDS_CASE, "StatefulSet")
    return [[read_settings(run) for run in pod_runs(each, IMAGE)] for each in sets]


@pytest.mark.parametrize("case", [SHARDS_CASE, PLACED_CASE], ids=lambda case: case.name)
def test_objects_of_shards_are_valid(case: Case) -> None:
    objects = objects_of(case)
    assert [problem for each in objects for problem in kubernetes_problems(each)] == []
    assert len({(each["kind"], each["metadata"]["name"]) for each in objects}) == len(objects)


def test_shards_restart_no_pod_of_shard_0() -> None:
    alone = stateful_set(STORE_CASES[0])
    alone["spec"]["template"]["spec"]["containers"][0]["args"].remove("--expect=3")
    assert of_kind(SHARDS_CASE, "StatefulSet")[0] == alone


def test_data_shards_form_groups_and_name_shard_0() -> None:
    first, *further = settings_by_shard()
    assert len(further) == 2
    for number, pods in enumerate(further, 1):
        for pod in pods:
            assert (pod.shard, pod.expect) == (number, 3)
            assert pod.join == tuple(each.advertise for each in pods)
            assert pod.first_shard == tuple(each.peer_advertise for each in first)


def test_each_selector_matches_its_own_shard() -> None:
    sets = of_kind(SHARDS_CASE, "StatefulSet")
    labels = {each["metadata"]["name"]: each["spec"]["template"]["metadata"] for each in sets}
    for kind in ("StatefulSet", "Service", "PodDisruptionBudget"):
        for each in of_kind(SHARDS_CASE, kind):
            selector = each["spec"]["selector"]
            wanted = selector.get("matchLabels", selector).items()
            matched = [name for name, pod in labels.items() if wanted <= pod["labels"].items()]
            if (kind, each["metadata"]["name"]) == ("Service", "distlog"):
                assert matched == list(labels), "the service for clients has all shards"
            else:
                assert matched == [re.sub("-(nodes|http)$", "", each["metadata"]["name"])]


def test_rules_for_the_scheduler_name_their_own_shard() -> None:
    for nodes in of_kind(PLACED_CASE, "StatefulSet"):
        own = nodes["spec"]["selector"]
        name = own["matchLabels"]["app.kubernetes.io/name"]
        pod = nodes["spec"]["template"]["spec"]
        rules = pod["affinity"]["podAntiAffinity"]
        required = rules["requiredDuringSchedulingIgnoredDuringExecution"]
        avoided = [each["labelSelector"]["matchLabels"] for each in required]
        assert [each["app.kubernetes.io/name"] for each in avoided] == [name, "distlog"]
        (preferred,) = rules["preferredDuringSchedulingIgnoredDuringExecution"]
        (expression,) = preferred["podAffinityTerm"]["labelSelector"]["matchExpressions"]
        assert expression["values"] == ["db", name]
        zones, machines = pod["topologySpreadConstraints"]
        assert (zones["labelSelector"], zones["whenUnsatisfiable"]) == (own, "DoNotSchedule")
        assert (machines["labelSelector"], machines["whenUnsatisfiable"]) == (own, "ScheduleAnyway")


def test_each_shard_discovers_itself_and_only_shard_0_gets_http() -> None:
    for number, nodes in enumerate(of_kind(PLACED_CASE, "StatefulSet")):
        (container,) = nodes["spec"]["template"]["spec"]["containers"]
        service = nodes["spec"]["serviceName"]
        assert f"--discovery=dns://{service}.default.svc:8400" in container["args"]
        assert ("console" in [each["name"] for each in container["ports"]]) == (number == 0)


def test_immutable_fields_are_those_of_released_charts() -> None:
    for name, nodes in zip(
        ("distlog", "distlog-s1"), of_kind(PLACED_CASE, "StatefulSet"), strict=True
    ):
        labels = {"app.kubernetes.io/name": name, "app.kubernetes.io/instance": "distlog"}
        spec = nodes["spec"]
        assert spec["selector"] == {"matchLabels": labels}
        assert (spec["serviceName"], spec["podManagementPolicy"]) == (f"{name}-nodes", "Parallel")
        (claim,) = spec["volumeClaimTemplates"]
        assert claim["metadata"] == {"name": "data", "labels": labels}


def test_fewer_shards_need_consent() -> None:
    _, lowered, unasked, outdated = UPGRADE_CASES
    assert len(of_kind(lowered, "StatefulSet")) == 1
    assert "shards=1 would stop shard 1" in read_rendered(unasked)
    assert "set lowerShardsTo=0" in read_rendered(outdated)


def test_one_monitor_scrapes_all_shards() -> None:
    (monitor,) = of_kind(SHARDS_CASE, "ServiceMonitor")
    wanted = monitor["spec"]["selector"]["matchLabels"].items()
    services = [each["metadata"] for each in of_kind(SHARDS_CASE, "Service")]
    scraped = [each["name"] for each in services if wanted <= each["labels"].items()]
    assert scraped == ["distlog-http", "distlog-s1-http", "distlog-s2-http"]


def test_backup_job_knows_all_shards() -> None:
    (job,) = of_kind(SHARDS_CASE, "CronJob")
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["initContainers"]
    addresses = [str(pod.advertise) for pods in settings_by_shard() for pod in pods]
    assert f"--server={','.join(addresses)}" in container["args"]
