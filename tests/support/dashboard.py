"""Reads the panels and queries of the Grafana dashboard and the alert rules."""

import json
import re
from typing import Any

from distlog.node.monitoring.metrics import HISTOGRAM, METRICS
from tests.support.prometheus import ROOT

DASHBOARD = ROOT / "deploy" / "grafana" / "distlog.json"


def panels() -> list[dict[str, Any]]:
    """Return the panels of the dashboard."""
    found: list[dict[str, Any]] = json.loads(DASHBOARD.read_text("utf-8"))["panels"]
    return found


# Grafana's defaults for the variables.  The rate interval is four times the `interval` of a query.
VARIABLES = {"$__rate_interval": "2m", "$namespace": ".*", "$release": ".*"}


def queries() -> dict[str, str]:
    """Return each query of the dashboard as Prometheus gets it, by panel and letter."""
    found = {}
    for panel in panels():
        for target in panel["targets"]:
            query = target["expr"]
            for variable, value in VARIABLES.items():
                query = query.replace(variable, value)
            found[f"{panel['title']} {target['refId']}"] = query
    return found


def is_known(name: str) -> bool:
    """Tell whether some metric has a sample with this name."""
    base = re.sub(r"_(bucket|sum|count)$", "", name)
    return name in METRICS or (base in METRICS and METRICS[base].kind == HISTOGRAM)
