"""The receivers of alarms in the chart, and what they learn from its members in a simulated StatefulSet."""

import re
import subprocess
from contextlib import ExitStack

import pytest

from tests.cluster.harness.disks import fill, mounted
from tests.deploy.manifests import DEPLOY, chart, container, named, parsed
from tests.deploy.manual import documented_block
from tests.deploy.statefulset import StatefulSet
from tests.deploy.tools import program
from tests.receiver import SECRET, receiving
from tests.waiting import wait_until

pytestmark = pytest.mark.nightly
BOTH = "alarms.webhookSecret=hook,alarms.heartbeatSecret=beat"
EGRESS = "networkPolicy.egress.enabled=true"


def rejection(settings):
    command = (program("helm"), "template", "raftos", DEPLOY / "helm/raftos", "--set", settings)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode
    return done.stderr


def test_only_members_get_the_urls_and_only_from_secrets():
    text = chart(BOTH, "agents=true,gateway.enabled=true")
    variables = container(named(parsed(text), "StatefulSet", "raftos"))["env"]
    for name, secret in (("RAFTOS_ALARM_WEBHOOK", "hook"), ("RAFTOS_HEARTBEAT_URL", "beat")):
        assert {"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": "url"}}} in variables
        assert text.count(name) == 1


def test_url_in_place_of_a_name_is_rejected_without_being_quoted():
    error = rejection(f"alarms.webhookSecret=https://chat.example/{SECRET}")
    assert "name of a Secret" in error
    assert SECRET not in error


def test_egress_policy_needs_a_rule_for_the_receivers():
    assert "alarmRules" in rejection(f"{BOTH},{EGRESS}")
    objects = parsed(chart(BOTH, EGRESS, "networkPolicy.egress.alarmRules[0].ports[0].port=443"))
    policy = named(objects, "NetworkPolicy", "raftos-alarms")["spec"]
    assert policy["egress"] == [{"ports": [{"port": 443}]}]
    assert policy["podSelector"] == named(objects, "StatefulSet", "raftos")["spec"]["selector"]


@pytest.mark.root
@pytest.mark.timeout(600)
def test_one_setting_reports_four_faults_and_the_end_of_each(tmp_path):
    def wait_for(alarm, node, *statuses):
        wait_until(f"{alarm} {statuses}", lambda: receiver.statuses(alarm, node) == list(statuses), 120)

    def raftos(*words):
        done = pods.pods[0].run(*words)
        assert done.returncode == 0, done.stdout + done.stderr

    guide = documented_block("alarms.webhookSecret")
    [setting] = re.findall(r"--set (\S+)", guide)
    [(secret, key)] = re.findall(r"generic (\S+) --from-file=(\w+)=", guide)
    with ExitStack() as stack:
        receiver = stack.enter_context(receiving())
        stack.enter_context(mounted(tmp_path / "raftos-1", "size=200m"))
        pods = stack.enter_context(StatefulSet(tmp_path, parsed(chart(setting))))
        pods.secret_keys[f"{secret}/{key}"] = f"{receiver.webhook}\n"  # As a file ends.
        pods.scale(pods.replicas)
        pods.wait_ready()
        raftos("alarm", "test")

        raftos("backup", "status", "--max-age=36h")
        filler = pods.pods[1].volume / "filler"
        fill(filler, spare_bytes=5 << 20)
        wait_for("BACKUP_OVERDUE", None, "began")
        wait_for("DISK_FULL", "raftos-1", "began")
        filler.unlink()
        wait_for("DISK_FULL", "raftos-1", "began", "ended")
        raftos("backup", "create", str(tmp_path / "backups"))
        wait_for("BACKUP_OVERDUE", None, "began", "ended")

        pods.pods[2].kill()
        wait_for("DOWN", "raftos-2", "began")
        pods.pods[1].kill()
        wait_for("NO_QUORUM", None, "began")
        pods.start(1)
        pods.start(2)
        wait_for("NO_QUORUM", None, "began", "ended")
        wait_for("DOWN", "raftos-2", "began", "ended")
    for pod in pods.pods.values():
        assert SECRET not in pod.log_file.read_text()
