"""Loads the Kubernetes manifests as Python values: the base files, rendered overlays and the chart."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from tests.deploy.tools import output, program

DEPLOY = Path(__file__).parents[2] / "deploy"
KUBERNETES = DEPLOY / "kubernetes"
Object = dict[str, Any]
EVERYTHING = (
    "backup.maxAge=36h",
    "certificate.secretName=tls,certificate.names={own.example}",
    "grafanaDashboard.enabled=true",
    "networkPolicy.egress.enabled=true",
    "test.enabled=true",
    "agents=true",
    "backup.enabled=true,backup.target=s3://b/c",
    "coldStorage.enabled=true",
    "dns.enabled=true",
    "etcd.enabled=true",
    "gateway.enabled=true",
    "ingress.enabled=true,ingress.hosts={a.example},ingress.tls[0].secretName=a",
    "networkPolicy.from[0].ipBlock.cidr=10.0.0.0/8",
    "restoreFrom.target=s3://b/old,restoreFrom.secretName=s3",
    "service.type=LoadBalancer,service.hosts={10.0.0.7}",
)
"""Chart settings that enable every optional object of Kubernetes itself."""
_REFERENCE = re.compile(r"\$\(([A-Z_]+)\)")


def parsed(text: str) -> list[Object]:
    """Parse a stream of YAML documents into objects, sorted by kind and name."""
    found = [each for each in yaml.safe_load_all(text) if each]
    return sorted(found, key=lambda each: (each["kind"], each["metadata"]["name"]))


def base() -> list[Object]:
    """Load the base manifests directly, without overlays and without needing `kubectl`."""
    files = yaml.safe_load((KUBERNETES / "base" / "kustomization.yaml").read_text())["resources"]
    return parsed("\n---\n".join((KUBERNETES / "base" / file).read_text() for file in files))


@cache
def rendered(folder: str) -> str:
    """Output of `kubectl kustomize`, such as of `overlays/production`; skips the test without `kubectl`."""
    return output(program("kubectl"), "kustomize", KUBERNETES / folder)


@cache
def chart(*settings: str, release: str = "raftos") -> str:
    """Output of `helm template` with settings like `replicas=5`; skips the test without `helm`."""
    options = (word for setting in settings for word in ("--set", setting))
    return output(program("helm"), "template", release, DEPLOY / "helm" / "raftos", *options)


def named(objects: Iterable[Object], kind: str, name: str) -> Object:
    return next(each for each in objects if each["kind"] == kind and each["metadata"]["name"] == name)


def container(workload: Object) -> Object:
    """The only container of a StatefulSet or DaemonSet."""
    (only,) = workload["spec"]["template"]["spec"]["containers"]
    assert isinstance(only, dict)
    return only


def _bytes_of(quantity: str) -> int:
    """Convert a quantity such as `128Mi`."""
    return int(quantity[:-2]) << {"Mi": 20, "Gi": 30}[quantity[-2:]]


def environment(workload: Object, fields: dict[str, str]) -> dict[str, str]:
    """Resolve a pod's environment, expanding `$(NAME)`.

    `fields` has values for `metadata.name` and so on, and for the keys of Secrets, as `SECRET/KEY`.
    """
    found: dict[str, str] = {}
    for each in container(workload)["env"]:
        value = each.get("value")
        if "resourceFieldRef" in each.get("valueFrom", {}):
            assert each["valueFrom"]["resourceFieldRef"] == {"resource": "requests.memory", "divisor": "1"}
            value = str(_bytes_of(container(workload)["resources"]["requests"]["memory"]))
        elif "secretKeyRef" in each.get("valueFrom", {}):
            value = fields["{name}/{key}".format_map(each["valueFrom"]["secretKeyRef"])]
        elif value is None:
            value = fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        found[each["name"]] = _REFERENCE.sub(lambda match: found.get(match[1], match[0]), value)
    return found


def selectors(objects: Iterable[Object]) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield every label selector in the objects, with a description of where it is."""

    def within(value: Any, place: str) -> Iterator[tuple[str, dict[str, str]]]:
        if isinstance(value, list):
            for each in value:
                yield from within(each, place)
        elif isinstance(value, dict):
            for key, inner in value.items():
                if key == "matchLabels" or (key == "selector" and "matchLabels" not in inner):
                    yield f"{place} {key}", inner
                else:
                    yield from within(inner, f"{place} {key}")

    for each in objects:
        yield from within(each.get("spec", {}), f"{each['kind']} {each['metadata']['name']}")
