"""Prometheus integration: the alert rules under `promtool`, and a real scrape of a cluster."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from raftos.member.health import alarms
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.growing import Growing
from tests.deploy.manifests import DEPLOY
from tests.deploy.monitoring import FOLDER, expect, prometheus, rules
from tests.deploy.tools import output, program
from tests.ports import free_port
from tests.unit.agent.nvidia_smi import install_nvidia_smi

ROOT = DEPLOY.parent
CLUSTER_ALARMS = {"NO_QUORUM", "NO_SPARE", "NOSPACE", "SPACE_LOW", "SUSPENDED", "BACKUP_OVERDUE"}


def fired(alarm: str, members: dict[str, int], kind: str = "alarm", node: str = "") -> dict[str, Any]:
    """Build a `promtool` test in which members report `alarm` as 1 or 0 for 20 minutes, and it alerts."""
    rule = next((rule for rule in rules() if f'"{alarm}"' in rule["expr"]), None)
    assert rule is not None, f"deploy/prometheus/alerts.yml has no alert for {alarm}"
    series = [
        {
            "series": f'raftos_{kind}{{job="raftos", instance="{name}", {kind}="{alarm}"}}',
            "values": f"{value}x40",
        }
        for name, value in members.items()
    ]
    summary = re.sub(r"{{ or \$labels.node `(.*?)` }}", node or r"\1", rule["annotations"]["summary"])
    alert = {
        "exp_labels": {"job": "raftos", **rule["labels"]},
        "exp_annotations": {**rule["annotations"], "summary": summary},
    }
    if node:
        alert["exp_labels"]["node"] = node
        for name in members:
            labels = f'job="raftos", instance="{name}", alarm="{alarm}", node="{node}"'
            series.append({"series": f"raftos_node_alarm{{{labels}}}", "values": "1x40"})
    expected = {"eval_time": "15m", "alertname": rule["alert"], "exp_alerts": [alert]}
    return {"interval": "30s", "input_series": series, "alert_rule_test": [expected]}


def named(alarm: str, label: str, severity: str, summary: str) -> dict[str, Any]:
    """These alarms have an alert for each service or trigger, which names it."""
    series = [
        {"series": f'raftos_{alarm.lower()}{{job="raftos", {label}="{name}"}}', "values": f"{value}x40"}
        for name, value in (("web", 1), ("api", 0))
    ]
    alert = {
        "exp_labels": {"job": "raftos", label: "web", "severity": severity},
        "exp_annotations": {
            "summary": summary,
            "runbook": f"docs/operations/alarms.md#{alarm.lower()}",
        },
    }
    expected = {
        "eval_time": "1m",
        "alertname": f"Raftos{alarm.title().replace('_', '')}",
        "exp_alerts": [alert],
    }
    return {"interval": "30s", "input_series": series, "alert_rule_test": [expected]}


@pytest.mark.nightly
def test_each_alarm_of_a_member_becomes_one_alert(tmp_path: Path) -> None:
    """There is one alert per cluster, even if several members report the alarm."""
    names = [alarm for alarm in alarms.NAMES if alarm not in {alarms.SERVICE_DOWN, alarms.TRIGGER_FAILED}]
    tests = [fired(alarm, {"a": 1, "b": 1}) for alarm in names]
    tests += [fired(alarm, {"a": 1, "b": 0}) for alarm in names if alarm != alarms.NO_QUORUM]
    tests += [fired(alarm, {"a": 1, "b": 1}, node="n2") for alarm in names if alarm not in CLUSTER_ALARMS]
    tests += [
        fired(each, {"a": 1, "b": 1}, "warning")
        for each in (alarms.TOKEN_EXPIRING, alarms.QUOTA_LOW, alarms.BACKUP_DAMAGED, alarms.RECEIVER_FAILING)
    ]
    tests += [
        named(alarms.SERVICE_DOWN, "service_name", "critical", "The service web has no healthy instance"),
        named(alarms.TRIGGER_FAILED, "trigger", "warning", "The trigger web has failed or cannot run"),
    ]
    file = tmp_path / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(FOLDER / "alerts.yml")], "tests": tests}))
    output(program("promtool", "prometheus"), "test", "rules", file)


@pytest.mark.nightly
def test_old_backup_alerts_without_a_maximum_age(tmp_path):
    [expression] = [rule["expr"] for rule in rules() if rule["alert"] == "RaftosBackupOld"]
    series = [
        {"series": f'raftos_backup_last_success_timestamp_seconds{{job="{job}"}}', "values": f"{at_s}x10"}
        for job, at_s in (("never", 0), ("old", 60), ("recent", 2 * 86_400))
    ]
    samples = [{"labels": '{job="old"}', "value": 9 * 86_400 - 60}]
    check = {"expr": expression, "eval_time": "9d", "exp_samples": samples}
    tests = [{"interval": "1d", "input_series": series, "promql_expr_test": [check]}]
    (file := tmp_path / "tests.yml").write_text(json.dumps({"evaluation_interval": "1d", "tests": tests}))
    output(program("promtool", "prometheus"), "test", "rules", file)


@pytest.mark.nightly
def test_repaired_backup_target_alerts_for_a_day(tmp_path):
    [expression] = [rule["expr"] for rule in rules() if rule["alert"] == "RaftosBackupRepaired"]
    series = [
        {"series": f'raftos_backup_last_damage_timestamp_seconds{{job="{job}"}}', "values": f"{at_s}x3"}
        for job, at_s in (("never", 0), ("old", 60), ("repaired", 172_000), ("damaged", 172_000))
    ]
    series.append({"series": 'raftos_warning{job="damaged", warning="BACKUP_DAMAGED"}', "values": "1x3"})
    check = {
        "expr": expression,
        "eval_time": "2d",
        "exp_samples": [{"labels": '{job="repaired"}', "value": 800}],
    }
    tests = [{"interval": "1d", "input_series": series, "promql_expr_test": [check]}]
    (file := tmp_path / "tests.yml").write_text(json.dumps({"evaluation_interval": "1d", "tests": tests}))
    output(program("promtool", "prometheus"), "test", "rules", file)


def test_every_rule_keeps_the_namespace():
    for rule in rules():
        for labels in re.findall(r"\b(?:by|on) \(([^)]+)\)", rule["expr"]):
            assert "namespace" in labels, rule["alert"]


def test_each_alert_links_to_its_remedy() -> None:
    runbook = (ROOT / "docs" / "operations" / "alarms.md").read_text()
    headings = re.findall(r"^#+ (.+)$", runbook, re.MULTILINE)
    anchors = {heading.lower().replace(" ", "-") for heading in headings}
    for rule in rules():
        page, _, heading = rule["annotations"]["runbook"].partition("#")
        assert page == "docs/operations/alarms.md"
        assert heading in anchors


@pytest.mark.nightly
def test_vanished_targets_and_faults_alert(tmp_path: Path) -> None:
    cases = [
        ({}, "RaftosTargetsMissing", {}),
        ({'up{job="raftos"}': "1x5 stale"}, "RaftosTargetsMissing", {"job": "raftos"}),
        (
            {'up{job="raftos"}': "1x5 stale", 'up{job="raftos-b"}': "1x40"},
            "RaftosTargetsMissing",
            {"job": "raftos"},
        ),
        ({'raftos_faults_total{job="raftos"}': "0x5 1x35"}, "RaftosFault", {"job": "raftos"}),
    ]
    tests = [
        {
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": f'count by (job) (ALERTS{{alertname="{alert}", alertstate="firing"}})',
                    "eval_time": "15m",
                    "exp_samples": [{"labels": '{job="raftos"}' if labels else "{}", "value": 1}],
                }
            ],
            "interval": "30s",
        }
        for series, alert, labels in cases
    ]
    file = tmp_path / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(FOLDER / "alerts.yml")], "tests": tests}))
    output(program("promtool", "prometheus"), "test", "rules", file)


CRASH_LOOP = {
    'raftos_member_start_time_seconds{instance="b", node="n2"}': "1x3 2x3 stale",
    'raftos_warning{instance="b", node="n2", warning="RESTARTS"}': "_x4 1x3 stale",
    'up{instance="b"}': "1x7 0x60",
    'raftos_node_alarm{instance="a", node="n2", alarm="DOWN"}': "_x8 1x60",
    'raftos_alarm{instance="a", alarm="DOWN"}': "0x7 1x60",
    'raftos_alarm{instance="a", alarm="NO_SPARE"}': "0x7 1x60",
}
INCIDENTS = {
    "crash loop in a backoff": (CRASH_LOOP, "10m", {"RaftosRestarting": "n2"}),
    "crash loop that stays down": (
        CRASH_LOOP,
        "25m",
        {"RaftosDown": "n2", "RaftosUnreachable": "n2", "RaftosNoSpare": ""},
    ),
    "crash loop beside a dead member": (
        {**CRASH_LOOP, 'raftos_node_alarm{instance="a", node="n3", alarm="DOWN"}': "1x60"},
        "10m",
        {"RaftosRestarting": "n2", "RaftosDown": "n3", "RaftosNoSpare": ""},
    ),
    "crash loop with new addresses": (
        {
            'raftos_member_start_time_seconds{instance="b", node="n2"}': "1x7 stale",
            'raftos_member_start_time_seconds{instance="c", node="n2"}': "_x9 2x20",
            'raftos_warning{instance="c", node="n2", warning="RESTARTS"}': "_x9 1x20",
        },
        "10m",
        {"RaftosRestarting": "n2"},
    ),
    "reused address": (
        {
            'raftos_member_start_time_seconds{instance="b", node="n2"}': "1x3 stale",
            'raftos_member_start_time_seconds{instance="b", node="n3"}': "_x4 2x3 stale",
            'up{instance="b"}': "1x7 0x20",
        },
        "10m",
        {"RaftosUnreachable": "n3"},
    ),
    "older members": (
        {'up{instance="b"}': "0x20", 'raftos_ready{instance="a"}': "0x20"},
        "10m",
        {"RaftosUnreachable": "", "RaftosNotReady": ""},
    ),
}


@pytest.mark.nightly
@pytest.mark.parametrize("incident", INCIDENTS)
def test_incident_fires_exactly_its_alerts(tmp_path, incident):
    inputs, at, expected = INCIDENTS[incident]
    series = [
        {"series": name.replace("{", '{job="raftos", '), "values": values}
        for name, values in {'up{instance="a"}': "1x60", **inputs}.items()
    ]
    samples = [
        {"labels": f'{{alertname="{name}", node="{node}"}}'.replace(', node=""', ""), "value": 1}
        for name, node in expected.items()
    ]
    firing = 'count by (alertname, node) (ALERTS{alertstate="firing"})'
    check = {"expr": firing, "eval_time": at, "exp_samples": samples}
    tests = [{"interval": "30s", "input_series": series, "promql_expr_test": [check]}]
    file = tmp_path / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(FOLDER / "alerts.yml")], "tests": tests}))
    output(program("promtool", "prometheus"), "test", "rules", file)


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """Three members with TLS and an agent, each with a simulated GPU, and the URL of their Prometheus."""
    program("prometheus", "prometheus")
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    install_nvidia_smi(tmp_path, monkeypatch, "echo 'GPU-1, 40, 1024, 4096, 55, [N/A]'")
    with running_cluster(tmp_path, 3) as cluster:
        cluster.start()
        shell = Growing(cluster)
        (tmp_path / "token").write_text(
            shell.ok("token", "create", "--role", "viewer", "--policy", "monitor", "--name", "prometheus")
        )
        (tmp_path / "ca.pem").write_text(shell.ok("token", "ca"))
        try:
            shell.ok("dev", "add", "--agent")
            with prometheus(
                tmp_path, [each.endpoint.removeprefix("https://") for each in cluster.members]
            ) as url:
                yield shell, url
        finally:
            shell.run("dev", "stop")


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_queries_have_data_and_outages_fire_their_alerts(watched):
    shell, url = watched
    shell.run("task", "submit", "--count", "3", "--wait", "--", "false")
    shell.ok("task", "submit", "--cpu", "0.5", "--", "sleep", "200")
    big = shell.ok("task", "submit", "--count", "5", "--parallel", "2", "--cpu", "900", "--", "true").strip()
    shell.ok("task", "submit", "--after", big, "--", "true")
    shell.ok("task", "submit", "--node", "n1", "--cpu", "900", "--", "true")
    shell.ok("fs", "put", __file__, "/file")
    expect(url, 'raftos_pending_resources{resource="cpu"}', 1800)
    expect(url, 'raftos_tasks{state="pending"}', 7)
    expect(url, 'raftos_tasks_ended_total{state="failed"}', 3)
    expect(url, "raftos_task_wait_seconds_count", 4)
    expect(url, 'sum(raftos_node_reserved{resource="cpu"})', 0.5)
    expect(url, "count(raftos_node_cpu_ratio)", 4)
    expect(url, 'raftos_gpu_memory_used_bytes{node="n4"}', 2**30)
    expect(url, "min(raftos_storage_used_bytes)", Path(__file__).stat().st_size)
    shell.ok("service", "run", "idle", "--wait", "--", "sleep", "200")
    expect(url, "raftos_service_healthy_instances", 1)
    shell.ok("trigger", "add", "yearly", "--cron", "@yearly", "--", "true")
    expect(url, "absent(ALERTS)")
    # A warning has a series only while it is active.
    expiring = shell.ok("token", "create", "--role", "admin", "--ttl", "1d").strip()
    shell.ok("login", shell.cluster.members[0].endpoint, "--token", expiring, home=shell.home / "other")
    shell.ok("trigger", "add", "owned", "--cron", "@yearly", "--", "true", home=shell.home / "other")
    shell.ok("quota", "set", "agents.known", "4")
    with shell.cluster.client() as client:
        client.backup.record_damage()
    member = shell.cluster.followers()[0]
    missing = str(shell.home / "missing.pem")
    shell.cluster.configure(
        member, certificate_file=missing, certificate_key_file=missing, certificate_names=("db.example.com",)
    )
    shell.cluster.configure(member, alarm_webhook=f"http://127.0.0.1:{free_port()}/")
    shell.ok("dev", "restart", member.name)
    expect(url, f'ALERTS{{alertstate="firing", alertname="RaftosCertificate", node="{member.name}"}}')
    shell.run("alarm", "test")  # A follower sends nothing else.
    for rule in rules():
        selectors = re.findall(r"\b(?:raftos_\w+|up)\b(?:{[^}]*})?", rule["expr"])
        assert selectors
        for selector in selectors:
            # These series exist only during faults; see tests/network/test_on_call.py.
            if not re.search("raftos_node_alarm|RESTARTS|ELECTIONS", selector):
                expect(url, selector)
    warnings = (
        "RaftosTokenExpiring|RaftosQuotaLow|RaftosBackupDamaged|RaftosCertificate|RaftosReceiverFailing"
    )
    expect(url, f'count(ALERTS{{alertstate="firing", alertname=~"{warnings}"}})', 5)
    expect(url, f'absent(ALERTS{{alertname!~"{warnings}"}})')
    for command, alert in (
        (("kill", "4"), 'alertname="RaftosAgentDown", node="n4"'),
        (("kill", "1"), 'alertname="RaftosDown", node="n1"'),
        (("stop",), 'alertname="RaftosClusterDown", severity="critical"'),
    ):
        shell.ok("dev", *command)
        expect(url, f'ALERTS{{alertstate="firing", {alert}}}')
