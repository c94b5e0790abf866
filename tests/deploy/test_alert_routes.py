"""Two teams' releases share a real Prometheus and Alertmanager, which are configured as by the operator."""

import json
import re
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from raftos.host.ports import LOOPBACK
from tests.cluster.harness.daemons import running_cluster
from tests.deploy import tools
from tests.deploy.manifests import DEPLOY, named, parsed
from tests.deploy.monitoring import expect
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
TEAMS = ("shop", "bank")


class Pager(BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.pages += [each["labels"] | {"to": message["receiver"]} for each in message["alerts"]]
        self.send_response(HTTPStatus.OK)
        self.end_headers()


@contextmanager
def serving(name, folder, config, *options):
    """Run the program of a Debian package with this configuration, and yield its address."""
    address = f"{LOOPBACK}:{free_port()}"
    (folder / f"{name}.yml").write_text(json.dumps(config))
    options = (f"--config.file={name}.yml", f"--web.listen-address={address}", *options)
    with subprocess.Popen((tools.program(name, name), *options), cwd=folder) as process:
        try:
            yield address
        finally:
            process.kill()


class Monitoring:
    """`pages` has the labels of each critical alert that was sent, and its receiver as `to`."""

    def __init__(self, folder, stack, *, release_only):
        self._folder = folder
        self._stack = stack
        self._release_only = release_only
        self._jobs = {team: self._install(team) for team in TEAMS}
        self.pages = []

    def _install(self, team):
        """Write a release's rules with short delays, and return its job."""
        values = "serviceMonitor.enabled=true,prometheusRule.enabled=true"
        if self._release_only:
            values += f",prometheusRule.releaseOnly=true,prometheusRule.alertLabels.team={team}"
        command = ("template", "db", DEPLOY / "helm/raftos", "--namespace", team, "--set", values)
        objects = parsed(tools.output(tools.program("helm"), *command))
        rules = json.dumps(named(objects, "PrometheusRule", "db")["spec"])
        (self._folder / f"{team}.rules").write_text(re.sub(r'"for": "\w+"', '"for": "10s"', rules))
        (endpoint,) = named(objects, "ServiceMonitor", "db")["spec"]["endpoints"]
        return endpoint["relabelings"][-1]["replacement"]

    def discover(self, team, members):
        targets = [each.endpoint.removeprefix("http://") for each in members]
        group = {"targets": targets, "labels": {"namespace": team, "job": self._jobs[team]}}
        (self._folder / f"{team}.json").write_text(json.dumps([group]))

    def _start_alertmanager(self):
        pager = self._stack.enter_context(HTTPServer((LOOPBACK, 0), Pager))
        pager.pages = self.pages
        threading.Thread(target=pager.serve_forever).start()
        self._stack.callback(pager.shutdown)
        hook = {"url": f"http://{LOOPBACK}:{pager.server_port}", "send_resolved": False}
        receivers = [{"name": team, "webhook_configs": [hook]} for team in TEAMS]
        routes = [
            {"receiver": team, "matchers": [f"namespace={team}", "severity=critical"], "continue": True}
            for team in TEAMS
        ]
        config = {
            "route": {"receiver": "none", "group_by": ["..."], "group_wait": "0s", "routes": routes},
            "receivers": [{"name": "none"}, *receivers],
        }
        options = ("--storage.path=alerts", "--cluster.listen-address=")
        return self._stack.enter_context(serving("prometheus-alertmanager", self._folder, config, *options))

    def start(self, tokens):
        """Scrape each team's members with its token, and return the URL of Prometheus."""
        config = {
            "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
            "rule_files": ["*.rules"],
            "alerting": {"alertmanagers": [{"static_configs": [{"targets": [self._start_alertmanager()]}]}]},
            "scrape_configs": [
                {
                    "job_name": team,
                    "authorization": {"credentials": token},
                    "file_sd_configs": [{"files": [f"{team}.json"], "refresh_interval": "1s"}],
                }
                for team, token in tokens.items()
            ],
        }
        options = ("--storage.tsdb.path=tsdb", "--rules.alert.resend-delay=1s")
        return "http://" + self._stack.enter_context(serving("prometheus", self._folder, config, *options))

    def wait_for_page(self, alert, team):
        def is_sent():
            return any(each["alertname"] == alert and each["to"] == team for each in self.pages)

        wait_until(f"{alert} for {team}", is_sent, 90, poll_s=0.25)


@pytest.fixture(params=[False, True], ids=["default", "releaseOnly"])
def release_only(request):
    return request.param


@pytest.fixture
def monitoring(tmp_path, release_only):
    tools.install()
    with ExitStack() as stack:
        yield Monitoring(tmp_path, stack, release_only=release_only)


def test_each_outage_pages_only_its_own_team(tmp_path, monitoring, release_only):
    with ExitStack() as stack:
        clusters = {team: stack.enter_context(running_cluster(tmp_path / team, 2)) for team in TEAMS}
        for team, cluster in clusters.items():
            cluster.start()
            monitoring.discover(team, cluster.members)
        url = monitoring.start({team: cluster.dev.context().token for team, cluster in clusters.items()})
        expect(url, "sum(raftos_ready)", 4)
        for team, cluster in clusters.items():
            assert team not in {each["to"] for each in monitoring.pages}
            cluster.kill(cluster.members[0])
            monitoring.wait_for_page("RaftosNoQuorum", team)
            cluster.kill(cluster.members[1])
            monitoring.wait_for_page("RaftosClusterDown", team)
            monitoring.discover(team, [])
            monitoring.wait_for_page("RaftosTargetsMissing", team)
    for page in monitoring.pages:
        assert page["job"] == f"raftos/{page['to']}/db"
        assert page.get("team") == (page["to"] if release_only else None)


def test_release_that_was_never_scraped_pages_its_team(monitoring):
    monitoring.start({})
    for team in TEAMS:
        monitoring.wait_for_page("RaftosTargetsMissing", team)
