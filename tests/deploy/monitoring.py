"""A live Prometheus with the shipped configuration and rules, and the queries of the Grafana dashboard."""

import json
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

from raftos.host.ports import LOOPBACK
from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import program
from tests.ports import free_port
from tests.waiting import wait_until

FOLDER = DEPLOY / "prometheus"
UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
MAX_RANGE_S = 45
"""Rules look back at most this far, so that a test can wait for their alerts to end."""


def rules() -> list[dict[str, Any]]:
    found = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"][0]["rules"]
    assert isinstance(found, list)
    return found


def shortened_rules(speedup):
    """Return the shipped rules with each `for` divided by `speedup`, and with short ranges."""

    def seconds(match):
        return int(match[1]) * UNIT_S[match[2]]

    text = (FOLDER / "alerts.yml").read_text()
    text = re.sub(r"for: (\d+)([smhd])", lambda match: f"for: {seconds(match) // speedup}s", text)
    return re.sub(r"\[(\d+)([smhd])]", lambda match: f"[{min(seconds(match), MAX_RANGE_S)}s]", text)


def panel_queries():
    """Return the queries of each Grafana panel by its title, with the variables filled in."""
    text = (DEPLOY / "grafana" / "raftos.json").read_text()
    panels = json.loads(text.replace("$job", "raftos").replace("$__rate_interval", "1m"))["panels"]
    return {panel["title"]: [target["expr"] for target in panel["targets"]] for panel in panels}


@contextmanager
def prometheus(folder: Path, targets: list[str], speedup: int = 30) -> Iterator[str]:
    """Run Prometheus with the shipped files, other addresses and shorter delays; yields its URL."""
    settings = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
    settings["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    settings["scrape_configs"][0]["static_configs"] = [{"targets": targets}]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(settings))
    (folder / "alerts.yml").write_text(shortened_rules(speedup))
    address = f"{LOOPBACK}:{free_port()}"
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


def series(url, expression):
    """Return the result of an instant query. Raises OSError."""
    target = f"{url}/api/v1/query?{urlencode({'query': expression})}"
    with urllib.request.urlopen(target, timeout=30) as response:  # noqa: S310 - loopback
        return json.load(response)["data"]["result"]


def query(url, expression):
    """The values of an instant query; none while Prometheus starts."""
    try:
        return [float(each["value"][1]) for each in series(url, expression)]
    except OSError:
        return []


def expect(url, expression, *values):
    """Wait until a query returns `values`, or any result if none are given."""
    wait_until(
        expression,
        lambda: (found := query(url, expression)) and (not values or found == list(values)),
        60,
        poll_s=0.25,
    )
