"""The chart as Helm renders it for several sets of values.

The output is checked in, so most tests need no Helm.  `make chart` renders it again, with Helm 3.
"""

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT
from tests.system.deploy.schemas import read_documents

CHART = ROOT / "deploy" / "helm" / "distlog"
RENDERED = Path(__file__).with_name("rendered")
# The digest of the chart that was rendered.  It reveals outdated files on a machine without Helm.
RENDERED_DIGEST = RENDERED / "chart.sha256"
# Helm renders without a cluster, so it must be told the Kubernetes version.
KUBERNETES_VERSION = "1.34.0"
# The document that holds the notes.
NOTES = "notes"
CERTIFICATES_OF_EACH = (
    "tls.certKey=$(NODE_ID).pem",
    "tls.keyKey=$(NODE_ID).key",
    "tls.caKey=ca.pem",
)
BACKUP_DIRECTORY = ("backup.url=/backups", "backup.claimName=backups")


@dataclass(frozen=True, slots=True)
class Case:
    """Some values, as `helm --set` takes them."""

    name: str
    values: tuple[str, ...]
    # Whether Helm must refuse them.
    is_refused: bool = False
    # The labels of the objects that Kubernetes has already, by KIND/NAME.
    live: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


CASES = (
    Case("insecure", ("insecure=true", "serviceMonitor.enabled=true")),
    Case("tls", ("tls.secretName=distlog-tls", "serviceMonitor.enabled=true")),
    Case(
        "everything",
        (
            "tls.secretName=distlog-tls",
            *CERTIFICATES_OF_EACH,
            "replicas=5",
            "consoleListen=0.0.0.0:8405",
            "schemaRegistry=true",
            "automountServiceAccountToken=true",
            "kafkaExternalAddress=$(NODE_ID).kafka.example.com:9094",
            "image.repository=registry.example.com/distlog",
            "image.tag=1.2.3",
            "imagePullSecrets[0].name=registry",
            "extraArgs[0]=--durability=os",
            "extraArgs[1]=--discovery=dns://distlog-nodes.default.svc:8400",
            "extraEnv[0].name=OTEL_EXPORTER_OTLP_ENDPOINT",
            "extraEnv[0].value=http://collector:4318",
            "extraEnv[1].name=OTEL_EXPORTER_OTLP_HEADERS",
            "extraEnv[1].valueFrom.secretKeyRef.name=collector",
            "extraEnv[1].valueFrom.secretKeyRef.key=headers",
            "storage.className=fast",
            "storage.size=100Gi",
            "serviceMonitor.enabled=true",
            "serviceMonitor.labels.release=prometheus",
            "serviceMonitor.tls.secretName=prometheus-tls",
            "serviceMonitor.tls.certKey=tls.crt",
            "serviceMonitor.tls.keyKey=tls.key",
            "serviceMonitor.tls.caKey=ca.crt",
            "podAnnotations.owner=logs",
            "podLabels.team=logs",
            "nodeSelector.disk=nvme",
            "tolerations[0].key=logs",
            "tolerations[0].operator=Exists",
            "affinity.podAntiAffinity"
            ".requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=zone",
            "priorityClassName=logs",
        ),
    ),
    Case("refused-no-claim", ("insecure=true", "backup.url=/backups"), is_refused=True),
    Case(
        "refused-no-account",
        ("insecure=true", "backup.url=az://logs?credentials=machine"),
        is_refused=True,
    ),
    Case("refused-no-keys", ("insecure=true", "objectStore.url=s3://logs"), is_refused=True),
    Case("refused-no-client", ("tls.secretName=distlog-tls", *BACKUP_DIRECTORY), is_refused=True),
    Case("refused-undecided", (), is_refused=True),
    Case("refused-both", ("insecure=true", "tls.secretName=distlog-tls"), is_refused=True),
    Case(
        "refused-monitor",
        ("tls.secretName=distlog-tls", *CERTIFICATES_OF_EACH, "serviceMonitor.enabled=true"),
        is_refused=True,
    ),
    Case("refused-too-few", ("insecure=true", "replicas=2"), is_refused=True),
    Case("refused-unknown", ("insecure=true", "replica=3"), is_refused=True),
)
# Cases with a volume for the journal.
JOURNAL_CASES = (
    Case(
        "journal-out",
        ("insecure=true", "journal.size=2Gi", "journal.className=fast", "journal.move=out"),
    ),
    Case("journal-back", ("insecure=true", "journal.size=2Gi", "journal.move=back")),
    Case("refused-no-journal", ("insecure=true", "journal.move=back"), is_refused=True),
)
# Cases with an object store and backups.
STORE_CASES = (
    Case(
        "stores-s3",
        (
            "tls.secretName=distlog-tls",
            "objectStore.url=s3://logs/history?credentials=machine",
            "serviceAccountName=nodes",
            "backup.url=s3://logs/backups?endpoint=https://s3.example.com&region=eu",
            "backup.secretName=backup-keys",
            "backup.tls.secretName=backup-tls",
            "backup.keep=30",
        ),
    ),
    Case(
        "stores-directories",
        (
            "insecure=true",
            "expect=0",
            "objectStore.url=/history",
            "objectStore.claimName=history",
            *BACKUP_DIRECTORY,
        ),
    ),
)
AZURE_CASE = Case(
    "stores-azure",
    (
        "insecure=true",
        "objectStore.url=az://logs/history?account=team",
        "objectStore.secretName=history-keys",
        "backup.url=az://logs/backups?account=team&credentials=machine",
        "backup.serviceAccountName=backups",
        "backup.podLabels.identity=backups",
    ),
)
GOOGLE_CASE = Case(
    "stores-google",
    (
        "insecure=true",
        "objectStore.url=gs://logs/history",
        "objectStore.secretName=history-keys",
        "backup.url=gs://logs/backups",
        "backup.secretName=backup-keys",
    ),
)
# The case "stores-s3" with three shards, and without `expect`.
SHARDS_CASE = Case(
    "shards", (*STORE_CASES[0].values, "shards=3", "expect=0", "serviceMonitor.enabled=true")
)
NAME = r"app\.kubernetes\.io/name"
AVOIDS = "affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution"
PREFERS = "affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[0]"
# Two shards with rules for the scheduler, of which the second is about another release.
PLACED_CASE = Case(
    "shards-placed",
    (
        "insecure=true",
        "shards=2",
        "schemaRegistry=true",
        "extraArgs[0]=--discovery=dns://distlog-nodes.default.svc:8400",
        "topologySpreadConstraints[0].topologyKey=topology.kubernetes.io/zone",
        f"{AVOIDS}[0].topologyKey=kubernetes.io/hostname",
        f"{AVOIDS}[0].labelSelector.matchLabels.{NAME}=distlog",
        f"{AVOIDS}[1].topologyKey=kubernetes.io/hostname",
        f"{AVOIDS}[1].labelSelector.matchLabels.{NAME}=distlog",
        rf"{AVOIDS}[1].labelSelector.matchLabels.app\.kubernetes\.io/instance=other",
        f"{PREFERS}.weight=1",
        f"{PREFERS}.podAffinityTerm.topologyKey=rack",
        f"{PREFERS}.podAffinityTerm.labelSelector.matchExpressions[0].key=app.kubernetes.io/name",
        f"{PREFERS}.podAffinityTerm.labelSelector.matchExpressions[0].operator=In",
        f"{PREFERS}.podAffinityTerm.labelSelector.matchExpressions[0].values={{db,distlog}}",
    ),
)
INSTANCE = {"app.kubernetes.io/instance": "distlog"}
# Two installed shards.
RUNNING = {"Service/distlog-s1-nodes": INSTANCE}
UPGRADE_CASES = (
    Case("shards-upgraded", ("insecure=true", "shards=2"), live=RUNNING),
    Case("shards-lowered", ("insecure=true", "lowerShardsTo=1"), live=RUNNING),
    Case("refused-fewer-shards", ("insecure=true",), is_refused=True, live=RUNNING),
    Case("refused-old-consent", ("insecure=true", "shards=2", "lowerShardsTo=1"), is_refused=True),
)
ALL_CASES = (
    *CASES,
    *JOURNAL_CASES,
    *STORE_CASES,
    AZURE_CASE,
    GOOGLE_CASE,
    SHARDS_CASE,
    PLACED_CASE,
    *UPGRADE_CASES,
)
# Replaces the template that asks Kubernetes.
LIVE_TEMPLATE = """{{- define "distlog.live" -}}
{{ get (fromJson `OBJECTS`) (printf "%s/%s" (index . 0) (index . 1)) | default dict | toJson }}
{{- end -}}"""


def chart_files() -> list[Path]:
    return sorted(path for path in CHART.rglob("*") if path.is_file())


def chart_digest() -> str:
    """Return the SHA-256 of the names and contents of the chart's files."""
    digest = hashlib.sha256()
    for path in chart_files():
        for part in (path.relative_to(CHART).as_posix().encode(), path.read_bytes()):
            digest.update(len(part).to_bytes(8, "big") + part)
    return digest.hexdigest()


def rendered_path(case: Case) -> Path:
    return RENDERED / f"{case.name}.yaml"


def read_rendered(case: Case) -> str:
    """Return Helm's output for a case, or its error if the case is refused."""
    return rendered_path(case).read_text("utf-8")


def objects_of(case: Case) -> list[Any]:
    """Return the Kubernetes objects."""
    return [each for each in _documents(case) if NOTES not in each]


def notes_of(case: Case) -> str:
    """Return the notes that Helm prints after installing."""
    (notes,) = [str(each[NOTES]) for each in _documents(case) if NOTES in each]
    return notes


def _documents(case: Case) -> list[Any]:
    assert not case.is_refused
    return list(read_documents(read_rendered(case)))


def render(helm: str, case: Case, defaults: str = "") -> str:
    """Render a case with Helm, including its notes.

    Fails if Helm accepts or refuses it unexpectedly.

    defaults: replaces values.yaml, as `helm upgrade --reuse-values` does.
    """
    with tempfile.TemporaryDirectory() as directory:
        chart = Path(directory, "distlog")
        shutil.copytree(CHART, chart)
        if defaults:
            (chart / "values.yaml").write_text(defaults, "utf-8")
        if case.live:
            objects = {name: {"metadata": {"labels": each}} for name, each in case.live.items()}
            live = LIVE_TEMPLATE.replace("OBJECTS", json.dumps(objects))
            (chart / "templates" / "_live.tpl").write_text(live, "utf-8")
        # `helm template` omits the notes, and only an install into a cluster prints them.
        shutil.copy(chart / "templates" / "NOTES.txt", chart)
        text = f'{NOTES}: |\n  {{{{- tpl (.Files.Get "NOTES.txt") . | nindent 2 }}}}\n'
        (chart / "templates" / "notes.yaml").write_text(text, "utf-8")
        done = subprocess.run(
            [helm, *arguments_of(case)], capture_output=True, text=True, check=False, cwd=chart
        )
    assert (done.returncode != 0) == case.is_refused, done.stderr
    if not case.is_refused:
        # Helm 4 ends some documents with an empty line.
        return re.sub(r"\s*\n(?=---\n|\Z)", "\n", done.stdout)
    # Users rely on the message, and not on its line in a template or on Helm's hint.
    message = re.sub(r"execution error at \(.*?\): |Use --debug flag.*", "", done.stderr)
    return "".join(f"# {line}\n" for line in message.splitlines() if line.strip())


def arguments_of(case: Case) -> Sequence[str]:
    values = [part for value in case.values for part in ("--set", value)]
    versions = ("--kube-version", KUBERNETES_VERSION)
    return ["template", "distlog", ".", "--namespace", "default", *versions, *values]


def main() -> int:
    helm = shutil.which("helm")
    if helm is None:
        print("there is no helm here: install Helm 3 (go install helm.sh/helm/v3/cmd/helm@v3.22.0)")
        return 1
    RENDERED.mkdir(exist_ok=True)
    for case in ALL_CASES:
        rendered_path(case).write_text(render(helm, case), "utf-8")
    RENDERED_DIGEST.write_text(f"{chart_digest()}\n", "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
