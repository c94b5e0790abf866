"""What Prometheus makes of a cluster: the alerts by `promtool`, and the scrape by Prometheus itself."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftos.member import alarms
from raftos_cli.common.ports import LOOPBACK, hold_port
from tests.cluster.daemons import running_cluster, wait_until
from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import output, program

FOLDER = DEPLOY / "prometheus"
ROOT = DEPLOY.parent


def rules() -> list[dict[str, Any]]:
    found = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"][0]["rules"]
    assert isinstance(found, list)
    return found


def fired(alarm: str, members: dict[str, int]) -> dict[str, Any]:
    """A test for `promtool`: twenty minutes in which members say 1 or 0 of an alarm, and the alert for it."""
    rule = next((rule for rule in rules() if f'"{alarm}"' in rule["expr"]), None)
    assert rule is not None, f"deploy/prometheus/alerts.yml has no alert for {alarm}"
    series = [
        {
            "series": f'raftos_alarm{{job="raftos", instance="{name}", alarm="{alarm}"}}',
            "values": f"{value}x40",
        }
        for name, value in members.items()
    ]
    alert = {"exp_labels": {"job": "raftos", **rule["labels"]}, "exp_annotations": rule["annotations"]}
    expected = {"eval_time": "15m", "alertname": rule["alert"], "exp_alerts": [alert]}
    return {"interval": "30s", "input_series": series, "alert_rule_test": [expected]}


@pytest.mark.nightly
def test_each_alarm_of_a_member_becomes_one_alert(tmp_path: Path) -> None:
    """One for the cluster, though the leader and the member itself both say so."""
    tests = [fired(alarm, {"a": 1, "b": 1}) for alarm in alarms.NAMES]
    tests += [fired(alarm, {"a": 1, "b": 0}) for alarm in alarms.NAMES if alarm != alarms.NO_QUORUM]
    file = tmp_path / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(FOLDER / "alerts.yml")], "tests": tests}))
    output(program("promtool", "prometheus"), "test", "rules", file)


def test_alerts_ask_for_metrics_that_exist_and_lead_to_help() -> None:
    """A rule on a metric that was renamed never fires, and nobody notices."""
    metrics = (ROOT / "raftos" / "api" / "routes" / "metrics.py").read_text()
    help_is = (ROOT / "docs" / "operations" / "alarms.md").read_text()
    headings = re.findall(r"^#+ (.+)$", help_is, re.MULTILINE)
    anchors = {heading.lower().replace(" ", "-") for heading in headings}
    for rule in rules():
        assert all(f'"{name}"' in metrics for name in re.findall(r"raftos_\w+", rule["expr"]))
        page, _, heading = rule["annotations"]["runbook"].partition("#")
        assert page == "docs/operations/alarms.md"
        assert heading in anchors


@contextmanager
def prometheus(folder: Path, target: str) -> Iterator[str]:
    """Prometheus with the configuration as it is shipped, but for the members' addresses; its own URL."""
    settings = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
    settings["global"] = {"scrape_interval": "1s"}
    settings["scrape_configs"][0]["static_configs"] = [{"targets": [target]}]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(settings))
    (folder / "alerts.yml").write_text((FOLDER / "alerts.yml").read_text())
    with ExitStack() as held:
        address = f"{LOOPBACK}:{hold_port(held, 0, None)}"
    command = (
        program("prometheus", "prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address={address}",
    )
    with (folder / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as running:
        try:
            yield f"http://{address}"
        finally:
            running.terminate()


def health(url: str) -> list[str]:
    """`up` for each member that Prometheus reads, else the reason; nothing before it has tried."""
    try:
        with urllib.request.urlopen(f"{url}/api/v1/targets", timeout=5) as answer:  # noqa: S310 - our own
            targets = json.load(answer)["data"]["activeTargets"]
    except OSError:
        return []
    return [target["lastError"] or target["health"] for target in targets if target["health"] != "unknown"]


@pytest.mark.nightly
def test_prometheus_reads_a_cluster_by_its_certificate_and_a_token_that_may_only_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the two files that the configuration asks for, made as it says."""
    program("prometheus", "prometheus")
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        token = cluster.cli("token", "create", "--role", "viewer", "--name", "prometheus")
        (tmp_path / "token").write_text(token.stdout)
        (tmp_path / "ca.pem").write_text(cluster.cli("token", "ca").stdout)
        with prometheus(tmp_path, cluster.members[0].endpoint.removeprefix("https://")) as url:
            wait_until("Prometheus has tried", lambda: bool(health(url)))
            assert health(url) == ["up"]
