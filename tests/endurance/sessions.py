"""Loads: watches, locks and `exec` sessions, closed properly or dropped."""

import json
import random
from contextlib import closing

import pytest

from raftos.errors import Conflict


def watches(cluster, count):
    with cluster.client() as client:
        for number in range(count):
            with closing(cluster.send(random.choice(cluster.members), "/v1/events")) as connection:
                if number % 4:  # The others are dropped before the response.
                    with connection.getresponse() as stream:
                        assert stream.status == 200
                        client.kv.put("watched", str(number))
                        assert any(b"watched" in line for line in stream)


def locks(cluster, count):
    for number in range(count):
        name = f"endurance-{random.getrandbits(64)}"
        with cluster.client(random.choice(cluster.members)) as client:
            lock = client.lock(name, ttl_s=10)
            lock.acquire()
            with pytest.raises(Conflict):
                client.lock(name, wait_s=0.05).acquire()
            if number % 2:  # The others expire.
                assert lock.release()


def execs(cluster, count):
    def post(path, **body):
        answer = cluster.request(random.choice(cluster.members), path, json.dumps(body).encode())
        assert answer.status == 200, answer
        return answer.json

    with cluster.client() as client:
        for number in range(count):
            node = random.choice(cluster.members).name
            if number % 2:
                ran = client.machines.run(node, ["cat"], input=b"x")
                assert ran.exit_code == 0, ran
                assert ran.stdout == b"x", ran
                continue
            session = post("/v1/exec", node=node, argv=["sh", "-c", "seq 1000; sleep 600"])
            if number % 10:  # The others are left for the node to time out.
                post("/v1/exec/stop", **session)
