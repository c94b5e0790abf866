"""The program of the chart's Jobs, without Kubernetes."""

import runpy
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from tools.generate import CHART_FILES, COPIED_TO_CHART

PREPARE = Path(__file__).parents[2] / "deploy/helm/raftos/files/prepare.py"


@pytest.mark.parametrize(("codes", "is_replaced"), [("5 5 0", False), ("5 6", True), ("2", True)])
def test_token_is_replaced_only_if_it_is_rejected(tmp_path, monkeypatch, codes, is_replaced):
    """A stand-in for the CLI exits `status` with each of `codes` in turn."""
    (tmp_path / "codes").write_text(codes.replace(" ", "\n") + "\n")
    (tmp_path / "raftos").write_text(
        f'#!/bin/sh\ncd {tmp_path}\n[ "$1" = status ] || exec echo new\n'
        "code=$(head -n 1 codes); sed -i 1d codes; exit $code\n"
    )
    (tmp_path / "raftos").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    store_tokens, patches = runpy.run_path(str(PREPARE))["store_tokens"], []

    def kubernetes(method, _path, body=None):
        patches.extend([body] if method == "PATCH" else [])
        return {"data": {"agent": "b2xk"}}

    store_tokens.__globals__.update(call=kubernetes, RETRY_S=0)
    store_tokens("agents=agent")
    assert patches == ([{"stringData": {"agent": "new"}}] if is_replaced else [])


def test_outdated_jobs_are_found_after_argo_cd_has_replaced_their_instance_label(monkeypatch):
    def job(name, instance):
        labels = {"app.kubernetes.io/instance": instance, "app.kubernetes.io/component": "setup"}
        metadata = {"name": name, "labels": labels | {"app.kubernetes.io/instance": "argo-application"}}
        return {"metadata": metadata, "spec": {"template": {"metadata": {"labels": labels}}}}

    instances = {"a-setup-tokens-new": "a", "a-setup-tokens-old": "a", "a-setup-tokens-foreign": "b"}
    jobs = {name: job(name, instance) for name, instance in instances.items()}

    def kubernetes(method, path, _body=None, **_options):
        if method == "DELETE":
            return jobs.pop(path.removeprefix("jobs/"))
        if path.startswith("configmaps/"):
            return {"data": {"job": "a-setup-tokens-new"}}
        (selector,) = parse_qs(path.partition("?")[2])["labelSelector"]
        wanted = dict(term.split("=") for term in selector.split(",")).items()
        return {"items": [each for each in jobs.values() if wanted <= each["metadata"]["labels"].items()]}

    monkeypatch.setenv("INSTANCE", "a")
    delete_outdated_jobs = runpy.run_path(str(PREPARE))["delete_outdated_jobs"]
    delete_outdated_jobs.__globals__["call"] = kubernetes
    delete_outdated_jobs("a-setup-tokens-new")
    assert list(jobs) == ["a-setup-tokens-new", "a-setup-tokens-foreign"]


class SlowPod:
    """Kubernetes with an outdated token Job, whose pod outlasts its deletion by some lists of the Jobs."""

    def __init__(self, lists):
        self.remaining_lists = lists
        template = {"metadata": {"labels": {"app.kubernetes.io/instance": "a"}}}
        self.jobs = [{"metadata": {"name": "a-setup-tokens-old"}, "spec": {"template": template}}]
        self.is_deleted = False

    def call(self, method, path, body=None, **_options):
        if method == "DELETE":
            self.is_deleted = True
            self.jobs[0]["metadata"]["deletionTimestamp"] = "now"
            if body["propagationPolicy"] != "Foreground":
                self.jobs.clear()
            return None
        if path.startswith("configmaps/"):
            return {"data": {"job": "a-setup-tokens-new"}}
        if self.is_deleted:
            self.remaining_lists -= 1
        return {"items": self.jobs if self.remaining_lists else []}


def delete_beside(pod, monkeypatch, timeout_s):
    monkeypatch.setenv("INSTANCE", "a")
    delete_outdated_jobs = runpy.run_path(str(PREPARE))["delete_outdated_jobs"]
    delete_outdated_jobs.__globals__.update(call=pod.call, RETRY_S=0, JOB_STOP_S=timeout_s)
    return delete_outdated_jobs("a-setup-tokens-new")


def test_grants_are_applied_only_after_the_outdated_pod_has_stopped(monkeypatch):
    pod = SlowPod(lists=5)
    delete_beside(pod, monkeypatch, timeout_s=60)
    assert pod.remaining_lists == 0


def test_pod_on_a_dead_node_does_not_hold_up_the_grants(monkeypatch, capsys):
    declared = delete_beside(SlowPod(lists=10**9), monkeypatch, timeout_s=0)
    assert declared == {"job": "a-setup-tokens-new"}
    assert "a-setup-tokens-old have not stopped" in capsys.readouterr().err


@pytest.mark.parametrize("file", COPIED_TO_CHART, ids=lambda file: file.name)
def test_chart_has_a_current_copy(file: Path) -> None:
    assert (CHART_FILES / file.name).read_bytes() == file.read_bytes(), "run `python -m tools.generate`"
