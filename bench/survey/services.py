"""The start of a service against that of its program alone, and discovery against gets of a key."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack

from bench.harness import stream_service
from bench.harness.figures import Row
from bench.survey.lab import TIMEOUT_S, Lab, returns
from bench.survey.timing import Stopwatch, expect
from tests.ports import free_port
from tests.waiting import wait_until

PROGRAM = [sys.executable, stream_service.__file__]


def responds(address: str, port: int | None) -> bool:
    try:
        with urllib.request.urlopen(f"http://{address}:{port}/", timeout=TIMEOUT_S) as response:
            return bool(response.read() == b"0")
    except OSError:
        return False


def rows(lab: Lab) -> Iterator[Row]:
    replicas = lab.size(3)
    services = lab.client.services
    names = []

    def start(watch: Stopwatch) -> None:
        names.append(lab.label())
        options = f"--replicas {replicas} --port http --check http:/ --drain 0s --wait"
        lab.run(f"raftos service run {names[-1]} {options} -- {shlex.join(PROGRAM)}", watch=watch)
        expect(
            [responds(each.address, each.port) for each in services.instances(names[-1])], [True] * replicas
        )

    def start_alone(watch: Stopwatch) -> None:
        ports = [free_port() for _ in range(replicas)]
        with ExitStack() as stack, watch:
            for port in ports:
                environment = os.environ | {"RAFTOS_TASK_ADDRESS": "127.0.0.1", "PORT": str(port)}
                stack.callback(stack.enter_context(subprocess.Popen(PROGRAM, env=environment)).kill)
            wait_until(
                "they respond", lambda: all(responds("127.0.0.1", port) for port in ports), poll_s=0.005
            )

    yield lab.row(
        f"`service run --replicas {replicas} --wait`, against the program alone", start, start_alone
    )
    count = lab.size(200)
    find = returns(lambda: {len(services.instances(names[-1])) for _ in range(count)}, {replicas})
    yield lab.row(f"{count} lookups of that service, against gets", find, lab.gets(count))
    for name in names:
        services.remove(name)
        services.wait(name, timeout_s=TIMEOUT_S)
