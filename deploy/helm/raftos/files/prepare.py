"""The program of the chart's Jobs. Every step can be repeated, and none replaces the cluster secret.

    secret NAME CLAIM JOB       create the cluster secret, unless it exists
    tokens SECRET=ROLE ...      store a token of each role in its Secret, unless a valid one is there
    homes POD ...               copy the homes of agents that keep them in an emptyDir to their nodes
    check NAME TARGET           fail if changing the members to TARGET (REPLICAS-CHECKSUM) would end a quorum
    revive NAME                 replace the outdated pods of a StatefulSet that has no quorum

It uses only the standard library and the `raftos` command, so it also runs in older images.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import secrets
import socket
import ssl
import subprocess
import sys
import time
from contextlib import suppress
from datetime import datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
API_TIMEOUT_S = 30.0
COPY_TIMEOUT_S = 3600.0
RETRY_S = 2.0
TERMINATION_S = 120.0
OUTAGE_S = 20.0
"""No election takes this long."""
GROUPS = {"jobs": "apis/batch/v1", "statefulsets": "apis/apps/v1"}
SAME_APPLY_S = 30.0
"""A claim up to this much older than the Job was created with it, by a tool that ignores Helm's hooks."""
AGENT_TOKEN_TTL = "3650d"  # noqa: S105 - a duration
COPY_HOMES = """
set -e
mkdir -p /var/lib/raftos/tmp
for homes in /var/tmp/raftos-*-home; do
    if [ -d "$homes" ] && [ ! -L "$homes" ] && [ -O "$homes" ]; then
        cp -a --remove-destination "$homes" /var/lib/raftos/tmp/
    fi
done
"""
"""Tasks can write to /var/tmp and leave links in an earlier copy, which `cp` must not write through."""
MALFORMED, DENIED = 2, 6
"""The CLI's exit codes for a token that cannot be used."""
STATUS_CHANNEL = b"\x03"
"""The first byte of the WebSocket message that has the result of an `exec` request."""


def send(
    method: str, path: str, headers: dict[str, str], body: Any = None, timeout_s: float = API_TIMEOUT_S
) -> http.client.HTTPResponse:
    """Send a request for a path, such as `secrets/NAME`, in this pod's namespace."""
    connection = http.client.HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=timeout_s,
        context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"),
    )
    group = GROUPS.get(path.partition("/")[0], "api/v1")
    url = f"/{group}/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", **headers}
    connection.request(method, url, None if body is None else json.dumps(body), headers)
    return connection.getresponse()


def call(method: str, path: str, body: Any = None, *, tolerated: int = 0) -> Any:
    """Return the response's object, or None for the status `tolerated`. Exits on any other error."""
    kind = "merge-patch+json" if method == "PATCH" else "json"
    response = send(method, path, {"Content-Type": f"application/{kind}"}, body)
    if response.status == tolerated:
        return None
    if response.status >= HTTPStatus.MULTIPLE_CHOICES:
        sys.exit(f"{method} {path} failed: {response.read().decode()}")
    return json.load(response)


def created_s(found: Any) -> float:
    return datetime.fromisoformat(found["metadata"]["creationTimestamp"]).timestamp()


def create_secret(name: str, claim: str, job: str) -> None:
    if call("GET", f"secrets/{name}", tolerated=HTTPStatus.NOT_FOUND):
        return
    volume = call("GET", f"persistentvolumeclaims/{claim}", tolerated=HTTPStatus.NOT_FOUND)
    if volume and created_s(volume) < created_s(call("GET", f"jobs/{job}")) - SAME_APPLY_S:
        sys.exit(
            f"the Secret {name} is missing, but the claim {claim} may hold a cluster that needs it; create "
            "the Secret from your copy, or delete the claims to start an empty cluster"
        )
    metadata = {"name": name, "annotations": {"raftos/origin": "chart"}}
    secret = {"metadata": metadata, "stringData": {"secret": secrets.token_hex(32)}}
    call("POST", "secrets", secret, tolerated=HTTPStatus.CONFLICT)


def raftos(*arguments: str, token: str = "") -> subprocess.CompletedProcess[str]:
    """Run the CLI with a token, or else the cluster secret."""
    return subprocess.run(
        ("raftos", *arguments),
        env={**os.environ, "RAFTOS_TOKEN": token},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )


def store_tokens(*wanted: str) -> None:
    """Wait for the members as long as the Job's deadline allows. A token's key is its role."""
    for name, role in (each.split("=") for each in wanted):
        stored = call("GET", f"secrets/{name}").get("data", {}).get(role, "")
        token = base64.b64decode(stored).decode()
        options = ("--name=agents", f"--ttl={AGENT_TOKEN_TTL}") if role == "agent" else ("--name=gateway",)
        # Only a rejected token is replaced: a new join token would let removed agents enrol again.
        while code := raftos("status", token=token).returncode if token else DENIED:
            is_rejected = code in {MALFORMED, DENIED}
            created = raftos("token", "create", f"--role={role}", *options) if is_rejected else None
            if created and not created.returncode:
                call("PATCH", f"secrets/{name}", {"stringData": {role: created.stdout.strip()}})
                break
            time.sleep(RETRY_S)


def execute(pod: str, script: str) -> bytes:
    """Run a shell script in an agent's container, and return its errors; empty if it succeeded."""
    query = urlencode({"container": "agent", "stderr": "true", "command": ("sh", "-c", script)}, doseq=True)
    upgrade = {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": base64.b64encode(secrets.token_bytes(16)).decode(),
        "Sec-WebSocket-Protocol": "v4.channel.k8s.io",
    }
    response = send("GET", f"pods/{pod}/exec?{query}", upgrade, timeout_s=COPY_TIMEOUT_S)
    if response.status != HTTPStatus.SWITCHING_PROTOCOLS:
        return response.read() or response.reason.encode()
    errors = b""
    while header := response.fp.read(2):
        size = header[1]  # RFC 6455, section 5.2. A server's frames are not masked.
        if extended := {126: 2, 127: 8}.get(size):
            size = int.from_bytes(response.fp.read(extended))
        message = response.fp.read(size)
        errors += message[1:]
        if message.startswith(STATUS_CHANNEL) and message[1:]:
            return b"" if json.loads(message[1:])["status"] == "Success" else errors
    return errors + b"the connection closed early"


def copy_homes(*pods: str) -> None:
    for pod in pods:
        if errors := execute(pod, COPY_HOMES):
            sys.exit(
                f"cannot copy the homes of {pod}: {errors.decode(errors='replace')}; if its node is gone, "
                f"run `kubectl delete pod --force {pod}` and upgrade again"
            )


def member_pods(name: str, *, deleted: bool = False) -> dict[str, Any]:
    """Return the members' pods by name: those that are being deleted, or the others."""
    labels = {"name": "raftos", "instance": name, "component": "member"}
    selector = ",".join(f"app.kubernetes.io/{key}={value}" for key, value in labels.items())
    pods = call("GET", f"pods?{urlencode({'labelSelector': selector})}")["items"]
    return {
        pod["metadata"]["name"]: pod for pod in pods if ("deletionTimestamp" in pod["metadata"]) == deleted
    }


def is_ready(pod: Any) -> bool:
    """A node that stops reporting ends Ready but not ContainersReady, whether or not its pods still work."""
    met = {each["type"] for each in pod["status"].get("conditions", ()) if each["status"] == "True"}
    if "Ready" in met or "ContainersReady" not in met:
        return "Ready" in met
    ports = {each["name"]: each["containerPort"] for each in pod["spec"]["containers"][0]["ports"]}
    with suppress(OSError), socket.create_connection((pod["status"]["podIP"], ports["api"]), RETRY_S):
        return True
    return False


def quorum_risk(voters: set[str], down: set[str], dropped: set[str], restarted: list[str]) -> str:
    """Return how a change would end the quorum; empty if it would not. `restarted` is in ordinal order.

    Kubernetes replaces the highest pod first and waits until it is ready, whatever the state of lower ones.
    One or two voters cannot restart without a pause, so that is accepted if no member is missing.
    """
    majority, missing = len(voters) // 2 + 1, down | dropped & voters
    if dropped & voters and len(voters - missing) < majority:
        names = ", ".join(sorted(dropped & voters))
        start = f"start {', '.join(sorted(down - dropped))} and " if down - dropped else ""
        return f"stopping {names} would end the quorum; {start}run `raftos node remove` first"
    for pod in reversed(restarted):
        if missing and pod not in missing and len(voters - missing - {pod}) < majority:
            return (
                f"restarting {pod} would end the quorum without {', '.join(sorted(missing))}; "
                "first start or remove the missing members"
            )
        missing -= {pod}
    return ""


def check_rollout(name: str, target: str) -> None:
    replicas, checksum = target.split("-")
    pods, kept = member_pods(name), [f"{name}-{number}" for number in range(int(replicas))]
    ready = {pod for pod in pods if is_ready(pods[pod])}
    checksums = {pod: pods[pod]["metadata"].get("annotations", {}).get("checksum/raftos") for pod in pods}
    dropped, restarted = pods.keys() - kept, [pod for pod in kept if checksums.get(pod, checksum) != checksum]
    if not ready & {*dropped, *restarted}:
        return
    risk = "cannot read the members' status, so this change might end the quorum"
    if not (status := raftos("status", "--timeout=30s", "--output=json")).returncode:
        voters, down = set(), pods.keys() - ready - dropped
        for node in json.loads(status.stdout)["nodes"]:
            if node["role"] in {"leader", "follower"}:
                host, is_pod, _ = urlsplit(node["endpoint"]).netloc.partition(f".{name}-members.")
                voters.add(voter := host if is_pod else node["name"])
                if node["state"] != "alive" or (is_pod and voter not in ready):
                    down.add(voter)
        risk = quorum_risk(voters, down, dropped, restarted)
    if risk:
        sys.exit(
            f"{risk}. To accept an outage, upgrade with `--set safeRollout.override={target}`, "
            "or roll back with `--no-hooks`. Before a rollback, and after a rejected one, see Rollouts in "
            "docs/operations/kubernetes.md"
        )


def revive(name: str) -> None:
    """Without a quorum, the first updated pod never becomes ready, and Kubernetes updates no other.

    This returns once any pod is ready, so a later outage cannot spread a template that does not work.
    """
    deadline_s, is_replaced = time.monotonic() + OUTAGE_S, False
    while not any(map(is_ready, (pods := member_pods(name)).values())):
        if time.monotonic() > deadline_s:
            revision = call("GET", f"statefulsets/{name}")["status"]["updateRevision"]
            for pod, found in pods.items():
                if found["metadata"]["labels"]["controller-revision-hash"] != revision:
                    sys.stderr.write(f"no member is ready; replacing the outdated pod {pod}\n")
                    call("DELETE", f"pods/{pod}", tolerated=HTTPStatus.NOT_FOUND)
                    is_replaced = True
            if is_replaced:
                reschedule(name)
            return
        time.sleep(RETRY_S)


def reschedule(name: str) -> None:
    """The scheduler can take five minutes to retry a pod that an old pod's anti-affinity kept off a node."""
    deadline_s = time.monotonic() + TERMINATION_S
    while member_pods(name, deleted=True) and time.monotonic() < deadline_s:
        time.sleep(RETRY_S)
    for pod, found in member_pods(name).items():
        if not found["spec"].get("nodeName"):
            call("DELETE", f"pods/{pod}", tolerated=HTTPStatus.NOT_FOUND)


if __name__ == "__main__":
    steps: dict[str, Any] = {
        "secret": create_secret,
        "tokens": store_tokens,
        "homes": copy_homes,
        "check": check_rollout,
        "revive": revive,
    }
    steps[sys.argv[1]](*sys.argv[2:])
