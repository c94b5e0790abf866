"""The start of a command, against a bare Python and against `etcdctl`."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.etcd_peer import etcd_peer
from bench.survey.lab import KV_PUT, Lab


def rows(lab: Lab) -> Iterator[Row]:
    python = lab.prints(f"{shlex.quote(sys.executable)} -c 'print(1)'", "1")
    for command, text in {
        "kv put lab/key value": "key: version",
        "status": "follower",
        "--help": "Usage:",
    }.items():
        times = 2 if command == "status" else 1
        ours = lab.prints(f"raftos {command}", text, times)
        yield lab.bounded_row(
            f"`raftos {command}`, against a bare Python", ours, python, rounds=15, max_ratio=8
        )
    lab.client.files.put("/lab/folder/file.txt", b"text")
    lab.client.secrets.set("lab/password", "text")
    lab.client.tasks.wait(lab.client.tasks.submit(["true"]).id)
    with etcd_peer(lab) as peer:
        put = lab.prints(f"{peer.etcdctl} put /lab/key value", "OK")
        yield lab.row("`kv put`, against etcdctl", lab.prints(KV_PUT, "key: version"), put)
        get = lab.prints(f"{peer.etcdctl} get /lab/key", "value")
        for command, text in {
            "kv get lab/key": "value",
            "fs ls /lab/folder": "file.txt",
            "fs cat /lab/folder/file.txt": "text",
            "task ls": "succeeded",
            "secret ls": "password",
        }.items():
            yield lab.row(f"`{command}`, against `etcdctl get`", lab.prints(f"raftos {command}", text), get)
