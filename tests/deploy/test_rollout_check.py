"""The rules by which the chart removes members and rejects a change. Each digit is a pod."""

import base64
import json
import runpy
import socket
from contextlib import nullcontext

import pytest

from raftos.levels import LEVEL, MIN_LEVEL
from tests.deploy.manifests import DEPLOY

PROGRAM = runpy.run_path(DEPLOY / "helm/raftos/files/prepare.py")
SERVICE = "db-members.shop.svc"


def pods(digits):
    return [f"db-{digit}" for digit in digits]


def status(members, down=""):
    """A member's name need not be that of its pod."""
    nodes = [
        {
            "name": f"n{digit}",
            "role": "follower",
            "state": "down" if digit in down else "alive",
            "endpoint": f"https://db-{digit}.{SERVICE}:4001",
        }
        for digit in members
    ]
    return {"nodes": [*nodes, {"name": "db-7", "role": "agent", "state": "down", "endpoint": ""}]}


@pytest.mark.parametrize(
    ("members", "kept", "ready", "stale", "blockers", "reasons"),
    [
        ("012", "012", "012", "012", [], []),
        ("012", "012", "012", "012", ["replicas"], ["the cluster: replicas"]),
        ("012", "012", "012", "012", ["link n2"], ["n2: link"]),
        ("012", "012", "12", "12", ["member n0"], ["n0: member"]),
        ("012", "012", "02", "02", ["member n1", "replicas n0"], ["n1: member", "n0: replicas"]),
        ("012", "012", "01", "01", ["member n2", "link n0", "replicas"], []),
        ("012", "012", "012", "012", ["member n2", "replicas"], []),  # 2 is damaged, and restarts first.
        ("012", "012", "012", "01", ["member n2"], ["n2: member"]),  # Kubernetes would not wait for 2.
        ("01234", "01234", "012", "012", ["member n3", "member n4"], []),
        ("01234", "01234", "123", "123", ["member n0", "member n4"], ["n0: member"]),
        ("012", "01234", "012", "012", [], []),
        ("012", "01234", "012", "012", ["replicas"], ["the cluster: replicas"]),  # New pods repair no member.
        ("12", "012", "12", "12", [], ["db-0 is not ready"]),  # 0 is rejoining.
        ("0", "0", "0", "0", [], []),
    ],
)
def test_restart_needs_the_clusters_consent(members, kept, ready, stale, blockers, reasons):
    listed = [
        {"kind": each.partition(" ")[0], "node": each.partition(" ")[2] or None, "message": each.split()[0]}
        for each in blockers
    ]
    found = status(members) | {"blockers": listed}
    assert PROGRAM["restart_blockers"]("db", found, pods(kept), {*pods(ready)}, {*pods(stale)}) == reasons


@pytest.mark.parametrize("silent", range(3))
@pytest.mark.parametrize("refilling", range(3))
def test_missing_report_allows_no_restart(refilling, silent):
    found = status("012")
    found["nodes"][silent]["state"] = "unreachable"
    kinds = {refilling: "replicas"} | {silent: "member"}
    found["blockers"] = [{"kind": kind, "node": f"n{each}", "message": ""} for each, kind in kinds.items()]
    every = pods("012")
    assert PROGRAM["restart_blockers"]("db", found, every, {*every}, {*every})


@pytest.mark.parametrize(
    ("members", "down", "kept", "dropped", "service", "removed"),
    [
        ("012", "", "012", "", SERVICE, ""),
        ("01234", "", "012", "34", SERVICE, "43"),
        ("01234", "3", "012", "34", SERVICE, "34"),
        ("0123", "", "012", "347", SERVICE, "3"),  # An earlier attempt removed 4, and 7 never joined.
        ("01234", "34", "012", "", SERVICE, "43"),  # An unguarded change stopped the pods.
        ("01234", "", "012", "", "db-members.other.svc", ""),
    ],
)
def test_members_without_a_pod_are_removed(members, down, kept, dropped, service, removed):
    found = PROGRAM["surplus_members"]("db", status(members, down), pods(kept), {*pods(dropped)}, service)
    assert found == [f"n{digit}" for digit in removed]


@pytest.mark.parametrize("is_serving", [False, True])
def test_node_that_is_not_ready_is_not_taken_for_a_lost_quorum(is_serving):
    conditions = [
        {"type": "Ready", "status": "False"},
        {"type": "ContainersReady", "status": "True"},
    ]
    with socket.socket() as member:
        member.bind(("127.0.0.1", 0))
        if is_serving:
            member.listen()
        ports = [{"name": "api", "containerPort": member.getsockname()[1]}]
        spec = {"containers": [{"name": "raftos", "ports": ports}]}
        pod = {"spec": spec, "status": {"conditions": conditions, "podIP": "127.0.0.1"}}
        assert PROGRAM["is_ready"](pod) is is_serving
        conditions[1]["status"] = "False"
        assert not PROGRAM["is_ready"](pod)


def template(checksum="a", restarted="", **container):
    annotations = {"checksum/raftos": checksum} | ({PROGRAM["RESTARTED_AT"]: restarted} if restarted else {})
    limits = {"memory": "2048Mi", "cpu": 0.5}
    chart = {
        "name": "raftos",
        "image": "r:1",
        "env": [{"name": "A", "value": ""}],
        "resources": {"limits": limits},
    }
    return {
        "metadata": {"annotations": annotations, "labels": {}},
        "spec": {"containers": [chart | container]},
    }


def stored(changes):
    """The template as Kubernetes returns it: with defaults, canonical quantities and no empty values."""
    limits = {"memory": "2Gi", "cpu": "500m"}
    canonical = {"env": [{"name": "A"}], "resources": {"limits": limits}, "imagePullPolicy": "IfNotPresent"}
    return template(**canonical | changes)


RESTARTED = {"restarted": "noon"}
OTHER_IMAGE = {"image": "r:2"}
ADDED_VARIABLE = {"env": [{"name": "A"}, {"name": "B"}]}


@pytest.mark.parametrize(
    ("in_pod", "in_statefulset", "restarts"),
    [
        ({}, {}, False),
        ({"checksum": "b"}, {"checksum": "b"}, True),
        (RESTARTED, RESTARTED, False),
        (ADDED_VARIABLE, ADDED_VARIABLE, False),
        (OTHER_IMAGE, OTHER_IMAGE, True),
        ({"env": []}, {"env": []}, True),
        # The StatefulSet was deleted.
        ({}, None, False),
        (RESTARTED, None, True),
        (ADDED_VARIABLE, None, True),
        (OTHER_IMAGE, None, True),
        # A rollout has not reached the pod.
        ({}, {"checksum": "b"}, False),
        ({}, OTHER_IMAGE, False),
        ({}, {"checksum": "b"} | RESTARTED, True),
        (ADDED_VARIABLE, {}, True),
    ],
)
def test_restart_is_predicted_after_changes_with_kubectl(in_pod, in_statefulset, restarts):
    pod = stored(in_pod)
    pod["metadata"]["labels"]["controller-revision-hash"] = str(in_pod)
    live = None
    if in_statefulset is not None:
        live = {
            "spec": {"template": stored(in_statefulset)},
            "status": {"updateRevision": str(in_statefulset)},
        }
    assert PROGRAM["will_restart"](pod, live, template()) is restarts


@pytest.mark.parametrize(("level", "is_rejected"), [(LEVEL - 1, False), (LEVEL, False), (LEVEL + 1, True)])
def test_image_must_support_the_enabled_level(level, is_rejected):
    assert bool(PROGRAM["impossible_change"](None, {}, {"level": level})) is is_rejected


@pytest.mark.parametrize(
    ("sizes", "is_rejected"),
    [({"data": "1024Mi"}, False), ({"data": "1G"}, True), ({"cold": "1Gi", "data": "1Gi"}, True)],
)
def test_claims_must_not_change(sizes, is_rejected):
    def spec(sizes):
        claims = [
            {"metadata": {"name": name}, "spec": {"resources": {"requests": {"storage": size}}}}
            for name, size in sizes.items()
        ]
        return {"volumeClaimTemplates": claims}

    live = {"metadata": {}, "spec": spec({"data": "1Gi"})}
    assert not PROGRAM["impossible_change"](live, spec(sizes), None)  # As under Argo CD.
    live["metadata"]["annotations"] = {"meta.helm.sh/release-name": "raftos"}
    assert bool(PROGRAM["impossible_change"](live, spec(sizes), None)) is is_rejected


def restarts_after(edit, wanted, *, is_deleted):
    """Whether Helm's template `wanted` restarts a pod to whose spec kubectl has applied `edit`."""
    pod = stored({})
    pod["metadata"]["labels"]["controller-revision-hash"] = "1"
    pod["spec"] |= edit
    live = {"spec": {"template": pod}, "status": {"updateRevision": "1"}}
    target = template()
    target["spec"] |= wanted
    return PROGRAM["will_restart"](pod, None if is_deleted else live, target)


@pytest.mark.parametrize(
    ("edit", "wanted"),
    [
        ({"tolerations": [{"key": "a"}, {"key": "b"}]}, {"tolerations": [{"key": "a"}]}),
        ({"nodeSelector": {"a": "1", "b": "1"}}, {"nodeSelector": {"a": "1"}}),
        (stored({"args": ["start", "--verbose"]})["spec"], template(args=["start"])["spec"]),
    ],
)
def test_helm_reverts_additions_to_a_field_that_it_replaces_whole(edit, wanted):
    assert restarts_after(edit, wanted, is_deleted=False)
    assert not restarts_after(wanted, wanted, is_deleted=False)


@pytest.mark.parametrize(
    "edit",
    [
        {"hostAliases": [{"ip": "10.0.0.1"}]},
        {"dnsConfig": {"searches": ["example"]}},
        {"imagePullSecrets": [{"name": "registry"}]},
        {"securityContext": {"supplementalGroups": [5]}},
        stored({"securityContext": {"capabilities": {"add": ["SYS_PTRACE"]}}})["spec"],
        stored({"livenessProbe": {"initialDelaySeconds": 60}})["spec"],
        stored({"ports": [{"containerPort": 9000}]})["spec"],
    ],
)
def test_new_statefulset_drops_what_kubectl_added(edit):
    assert restarts_after(edit, {}, is_deleted=True)
    assert not restarts_after(edit, edit, is_deleted=True)


def test_member_beside_a_broken_sidecar_still_counts():
    with socket.create_server(("127.0.0.1", 0)) as member:
        ports = [{"name": "api", "containerPort": member.getsockname()[1]}]
        spec = {"containers": [{"name": "proxy"}, {"name": "raftos", "ports": ports}]}
        containers = [{"name": "proxy", "ready": False}, {"name": "raftos", "ready": True}]
        pod = {"spec": spec, "status": {"containerStatuses": containers, "podIP": "127.0.0.1"}}
        assert PROGRAM["is_ready"](pod)
        containers[0]["ready"] = True
        containers[1]["ready"] = False
        assert not PROGRAM["is_ready"](pod)


def test_members_are_called_directly_if_the_service_has_none():
    found = {"db-0": {"status": {}}, "db-1": {"status": {}}}
    assert PROGRAM["direct_endpoints"]("db", found, {"db-1"}) == "https://db-1.db-members:4001"
    found["db-1"]["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    assert not PROGRAM["direct_endpoints"]("db", found, {"db-1"})


@pytest.fixture
def guard(tmp_path, monkeypatch):
    """Runs the whole check of a change while db-0 is down, and returns its error."""
    found = {}
    for name in pods("012"):
        found[name] = stored({})
        found[name]["status"] = {"conditions": [{"type": "Ready", "status": str(name != "db-0")}]}
    report = status("012", down="0")
    report["blockers"] = [{"kind": "member", "node": "n0", "message": "it is down"}]
    (tmp_path / "namespace").write_text("shop")
    check = runpy.run_path(DEPLOY / "helm/raftos/files/prepare.py")["check_rollout"]
    check.__globals__.update(
        ACCOUNT=tmp_path,
        OUTAGE_S=-1,
        call=lambda *_, **__: None,
        member_pods=lambda _: found,
        read_status=lambda: report,
        remove_members=",".join,
    )

    def run(checksum, strategy="RollingUpdate", replicas=3, level=LEVEL):
        report["level"] = level
        spec = {"replicas": replicas, "template": template(checksum), "updateStrategy": {"type": strategy}}
        monkeypatch.setenv("TARGET_SPEC", base64.b64encode(json.dumps(spec).encode()).decode())
        try:
            check("db", "CODE")
        except SystemExit as error:
            return error.code
        return None

    return run


def test_rejected_restart_prints_the_repair(guard):
    assert "updateStrategy.type=OnDelete" in guard("b")
    assert "`kubectl delete pod -n shop db-0`" in guard("b")


def test_on_delete_skips_only_the_check_of_restarts(guard):
    assert guard("b", "OnDelete") is None
    assert "feature level" in guard("b", "OnDelete", level=LEVEL + 1)
    assert guard("b", "OnDelete", replicas=1).startswith("n2,n1")


@pytest.mark.parametrize("strategy", ["RollingUpdate", "OnDelete"])
def test_upgrade_that_skips_a_release_is_rejected_before_any_removal(guard, strategy):
    error = guard("b", strategy, replicas=1, level=MIN_LEVEL - 1)
    assert "`raftos level enable`" in error
    assert "upgrade.md#from-older-versions" in error
    assert "safeRollout.override" not in error


@pytest.mark.parametrize("found", [None, {"level": 0}, {"level": MIN_LEVEL}, {"level": LEVEL}])
def test_stopped_new_or_recent_cluster_skips_no_release(found):
    assert PROGRAM["skipped_release"](found) == ""


def test_restart_can_be_assumed_for_every_change_but_a_repair(guard, monkeypatch):
    assert guard("a") is None
    monkeypatch.setenv("ASSUME_RESTART", "true")
    assert "none may stop now" in guard("a")
    assert guard("a", "OnDelete") is None


@pytest.mark.parametrize("lookup_error", [None, socket.EAI_AGAIN, socket.EAI_NONAME])
def test_floor_is_checked_unless_the_service_does_not_exist(monkeypatch, lookup_error):
    def look_up(host, _port):
        assert host == "db"
        if lookup_error:
            raise socket.gaierror(lookup_error, "")

    check_floor = PROGRAM["check_floor"]
    monkeypatch.setenv("RAFTOS_ENDPOINTS", "https://db:4001")
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setitem(check_floor.__globals__, "read_status", lambda: {"level": MIN_LEVEL - 1})
    is_absent = lookup_error == socket.EAI_NONAME
    with nullcontext() if is_absent else pytest.raises(SystemExit, match="from-older-versions"):
        check_floor()
