"""The alert rules and the dashboard use only existing metrics, and each alert has a runbook."""

import re
import shutil
from pathlib import Path

import pytest

from distlog.node.logs import LogMemory
from distlog.node.monitoring.metrics import METRICS
from distlog.server.grpc.handling.calls import CallStats
from tests.support.dashboard import is_known, panels, queries
from tests.support.prometheus import DEPLOY, ROOT, RULES, needs_prometheus, promtool

ALERTS = re.findall(r"^ +- alert: (\w+)$", RULES.read_text("utf-8"), re.MULTILINE)
NAME = re.compile(r"\bdistlog_\w+")
# Labels that Prometheus adds to a node's metrics.
LABELS_OF_TARGETS = {"namespace", "release"}


def expressions() -> list[str]:
    """Return the expressions of the rules."""
    return re.findall(r"^ +expr: >-\n +(.+)$", RULES.read_text("utf-8"), re.MULTILINE)


def test_unknown_metric_name_is_detected() -> None:
    assert is_known("distlog_commit_duration_seconds_bucket")
    assert not is_known("distlog_commit_duration_seconds_total")
    assert not is_known("distlog_ready_count")


def test_rules_and_panels_use_existing_metrics() -> None:
    assert len(expressions()) == len(ALERTS) > 15
    assert len(queries()) > 30
    for expression in (*expressions(), *queries().values()):
        names = set(NAME.findall(expression))
        assert [name for name in names if not is_known(name)] == [], expression


def test_alerted_counters_start_at_zero() -> None:
    """A series that first appears above zero shows no increase, so the alert would miss it."""
    rules = RULES.read_text("utf-8")
    (codes,) = re.findall(r'increase\(distlog_calls_total\{code=~"([A-Z_|]+)"\}', rules)
    for is_stream in (False, True):
        assert dict(CallStats(is_stream=is_stream).codes) == dict.fromkeys(codes.split("|"), 0)
    (levels,) = re.findall(r'increase\(distlog_log_messages_total\{level=~"([a-z|]+)"\}', rules)
    counted = {level for (_, level), count in LogMemory().counts.items() if count == 0}
    assert set(levels.split("|")) <= counted


def test_queried_labels_exist() -> None:
    for expression in (*expressions(), *queries().values()):
        for name, matchers in re.findall(r"\b(distlog_\w+)\{([^}]*)\}", expression):
            base = re.sub(r"_(bucket|sum|count)$", "", name)
            labels = METRICS[name if name in METRICS else base].labels
            asked = re.findall(r"(\w+)(?:=|!=|=~|!~)\"", matchers)
            assert set(asked) <= {*labels, *LABELS_OF_TARGETS, "le", "shard"}, expression


def test_panels_work_with_one_scrape_per_minute() -> None:
    """A rate needs two samples in its range, and once a minute is the default of Prometheus."""
    for panel in panels():
        for target in panel["targets"]:
            ranges = set(re.findall(r"\[(.+?)\]", target["expr"]))
            assert ranges <= {"$__rate_interval", "5m", "1h"}, panel["title"]
            # Otherwise Grafana would assume 15 s, and use a range of one minute.
            assert ("$__rate_interval" in ranges) == (target.get("interval") == "30s")


def test_clusters_in_one_prometheus_are_separate() -> None:
    for expression in expressions():
        for group in re.findall(r"\bby \(([^)]*)\)", expression):
            assert group.startswith("job, namespace, release"), expression
    for panel in panels():
        for target in panel["targets"]:
            names = NAME.findall(target["expr"])
            chosen = target["expr"].count('{namespace=~"$namespace", release=~"$release"')
            assert len(names) == chosen, panel["title"]


def test_alerts_and_runbooks_match() -> None:
    page = (ROOT / "docs" / "operate" / "alerts.md").read_text("utf-8")
    assert re.findall(r"^## (\w+)$", page, re.MULTILINE) == ALERTS
    runbooks = re.findall(r"^ +runbook: (\S+)$", RULES.read_text("utf-8"), re.MULTILINE)
    assert runbooks == [f"docs/operate/alerts.md#{alert.lower()}" for alert in ALERTS]


@pytest.mark.parametrize(
    ("path", "configuration", "count"),
    [("Procfile", "prometheus.yml", 3), ("deploy/Procfile.shards", "prometheus.shards.yml", 6)],
)
def test_configuration_scrapes_procfile_nodes(path, configuration, count) -> None:
    procfile = (ROOT / path).read_text("utf-8")
    ports = re.findall(r"^\w*n\d: .*node\.sh \S+ \d+ \d+ (\d+)\b", procfile, re.MULTILINE)
    asked = re.findall(r'"(127\.0\.0\.1:\d+)"', (DEPLOY / configuration).read_text("utf-8"))
    assert asked == [f"127.0.0.1:{port}" for port in ports]
    assert len(asked) == count


def test_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in panels():
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
    assert len({panel["id"] for panel in panels()}) == len(panels())


@needs_prometheus
def test_promtool_accepts_rules_and_configuration() -> None:
    for arguments in (("rules", str(RULES)), ("config", str(DEPLOY / "prometheus.yml"))):
        checked = promtool("check", *arguments)
        assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.slow
@needs_prometheus
@pytest.mark.slow
def test_every_rule_has_a_passing_unit_test() -> None:
    path = DEPLOY / "distlog.rules.test.yml"
    tested = promtool("test", "rules", str(path))
    assert tested.returncode == 0, tested.stdout + tested.stderr
    fired = re.findall(r"alertname: (\w+)\n +exp_alerts:\n", path.read_text("utf-8"), re.MULTILINE)
    assert list(dict.fromkeys(fired)) == ALERTS


@pytest.mark.full
@pytest.mark.slow
@needs_prometheus
@pytest.mark.slow
def test_rule_that_never_fires_fails_unit_test(tmp_path: Path) -> None:
    shutil.copytree(DEPLOY, tmp_path, dirs_exist_ok=True)
    rules = tmp_path / RULES.name
    never = re.sub(r"(expr: >-\n +).+", r"\1vector(0) > 1", rules.read_text("utf-8"))
    rules.write_text(never, "utf-8")
    tested = promtool("test", "rules", str(tmp_path / "distlog.rules.test.yml"))
    assert tested.returncode != 0
    said = tested.stdout + tested.stderr
    assert [alert for alert in ALERTS if f"alertname: {alert}," not in said] == []
