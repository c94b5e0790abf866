"""`make` in a job rebuilds what it rebuilds on the client."""

import json
import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from raftos.client.jobs.package import ITEMS_PER_SHARD
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]

MAKEFILE = """
build/app: build/main.o build/a.o build/b.o | build/include
\t@echo $@; cc -o $@ $^
build/%.o: src/%.c src/common.h
\t@echo $@; cc -c -o $@ $<
build/include: src/common.h
\t@echo $@; mkdir -p $@; touch $@
"""
SOURCES = {
    "src/Makefile": MAKEFILE,
    "src/common.h": "#define BASE 0\n",
    "src/main.c": '#include <stdio.h>\nint a(), b();\nint main() { printf("%d %d\\n", a(), b()); }\n',
    "src/a.c": '#include "common.h"\nint a() { return BASE; }\n',
    "src/b.c": '#include "common.h"\nint b() { return BASE; }\n',
    "job.sh": "mkdir -p build; make -s -f src/Makefile && build/app",
    ".gitignore": "build\n",
}
TICK_S = 0.02
"""Longer than a tick of the filesystem's clock."""


def build_locally():
    printed = subprocess.run(["sh", "job.sh"], check=True, capture_output=True, text=True).stdout
    time.sleep(TICK_S)
    return printed


def edit(rng, number):
    name = rng.choice(["src/a.c", "src/b.c", "src/common.h", "src/main.c", "build/a.o", "build/app"])
    if name == "src/common.h":
        write({name: f"#define BASE {number}\n"})
    elif name in {"src/a.c", "src/b.c"}:
        write({name: SOURCES[name].replace("BASE;", f"BASE + {number};")})
    else:
        Path(name).touch()
    time.sleep(TICK_S)


@pytest.mark.skipif(not (shutil.which("make") and shutil.which("cc")), reason="needs make and cc")
@pytest.mark.parametrize(
    "options",
    ["--input .", "--input build --input src", "--input src --input build", "--project . --input build"],
)
def test_make_rebuilds_what_it_rebuilds_locally(node, options):
    write(SOURCES)
    if "--project" in options:
        subprocess.run(["git", "init", "-q"], check=True)
    build_locally()
    rng = random.Random(options)
    for number in range(10):
        for _ in range(rng.randrange(3)):
            edit(rng, number)
        ran = node.cli("run", "job.sh", *options.split())
        assert ran.stdout == build_locally(), ran.stderr


def date(**times_s):
    for name, time_s in times_s.items():
        write({name: name})
        os.utime(name, (time_s, time_s))


TIMES = "python3 -c 'import json, os, sys; print(json.dumps([os.stat(n).st_mtime_ns for n in sys.argv[1:]]))'"


def test_times_are_just_before_the_start_in_every_attempt(node):
    date(epoch=0, twin=1000, same=1000, future=time.time() + 400 * 86_400)
    script = (
        f"touch start $RAFTOS_CHECKPOINT/n; raftos-checkpoint; {TIMES} epoch twin same future start; exit 1"
    )
    write({"job.sh": script})
    began_ns = time.time_ns()
    ran = node.cli("run", "job.sh", "--input", ".", "--retries", "1", "-o", "json")
    done = json.loads(ran.stdout)
    assert done["env"] == []
    with node.client() as client:
        lines = [b"".join(each.data for each in client.tasks.logs(done["id"], attempt=n)) for n in (1, 2)]
    first, second = map(json.loads, lines)
    epoch, twin, same, future, start = first
    assert began_ns - 10**9 < epoch < twin == same < future < start
    assert second[:4] == first[:4]


def test_each_item_keeps_its_order_in_a_sharded_array(node):
    date(shared=2)
    items = [f"in/{number}" for number in range(ITEMS_PER_SHARD + 1)]
    date(**{item: 1 + 2 * (at % 2) for at, item in enumerate(items)})
    write({"job.sh": '[ "$1" -nt shared ] && echo 1 > $RAFTOS_RESULT || echo 0 > $RAFTOS_RESULT'})
    with node.client() as client:
        job = client.jobs.submit("job.sh", ["{}"], inputs=["in", "shared"], items=items, cpu=0.2).id
        newer = client.jobs.gather(job, need=12, merge="object").value
    assert newer == {item: items.index(item) % 2 for item in newer}


NEWER = "{ [ a -nt b ] && echo 1 || { [ b -nt a ] && echo 2; }; } > $RAFTOS_RESULT"


def test_another_order_is_the_same_job_for_a_key(node):
    write({"job.sh": NEWER})
    with node.client() as client:
        date(a=1, b=2)
        first = client.jobs.submit("job.sh", inputs=["a", "b"], key="order", where={"later": "yes"})
        date(a=3)
        assert client.jobs.submit("job.sh", inputs=["a", "b"], key="order", where={"later": "yes"}) == first
        client.tasks.cancel(first.id)


def test_waiting_job_keeps_its_order_beside_a_later_one(node):
    write({"job.sh": NEWER})
    gate = Path("gate").absolute()
    with node.client() as client:
        blocker = client.tasks.submit(["sh", "-c", f"until [ -e {gate} ]; do sleep 0.1; done"]).id
        date(a=1, b=2)
        first = client.jobs.submit("job.sh", inputs=["a", "b"], after=[blocker]).id
        date(a=3)
        assert client.jobs.run("job.sh", inputs=["a", "b"]).result == 1
        gate.touch()
        assert client.tasks.wait(first).result == 2


def test_flow_has_the_order_and_reuses_steps_under_another(node):
    write({"job.sh": NEWER, "flow.toml": '[steps.only]\nscript = "job.sh"\ninputs = ["a", "b"]\n'})
    with node.client() as client:
        date(a=1, b=2)
        first = client.flows.wait(client.flows.submit("flow.toml").id)
        assert client.tasks.show(first.steps[0].task).result == 2
        date(a=3)
        second = client.flows.wait(client.flows.submit("flow.toml", reuse=first.id).id)
    assert second.steps[0].reason == "reused"


def test_trigger_has_the_order_and_another_is_no_change(node):
    write({"job.sh": NEWER})
    options = {"script": "job.sh", "inputs": ["a", "b"], "cron": "@yearly"}
    with node.client() as client:
        date(a=1, b=2)
        client.triggers.apply("order", **options)
        date(a=3)
        assert not client.triggers.apply("order", **options).changes
        assert client.tasks.wait(client.triggers.fire("order").id).result == 2


def test_definitions_with_the_same_contents_keep_their_own_orders(node):
    seen = Path("seen").absolute()
    write({"job.sh": f'[ -z "$RAFTOS_TASK_SERVICE" ] || RAFTOS_RESULT={seen}; {NEWER}; sleep "${{REST:-0}}"'})
    options = {"script": "job.sh", "inputs": ["a", "b"]}
    with node.client() as client:
        date(a=1, b=2)
        client.triggers.apply("first", cron="@yearly", **options)
        client.services.apply("second", replicas=0, env={"REST": "600"}, **options)
        date(a=3)
        client.triggers.apply("second", cron="@yearly", **options)
        assert client.tasks.wait(client.triggers.fire("first").id).result == 2
        assert client.tasks.wait(client.triggers.fire("second").id).result == 1
        client.services.scale("second", 1)
        wait_until("it has run", lambda: seen.exists() and seen.read_text(), 60)
        client.services.remove("second")
    assert seen.read_text() == "2\n"


def test_another_order_cancels_no_waiting_run(node):
    write({"job.sh": NEWER})
    options = {"script": "job.sh", "inputs": ["a", "b"], "where": {"later": "yes"}}
    with node.client() as client:
        date(a=1, b=2)
        client.triggers.apply("waiting", cron="@yearly", **options)
        run = client.triggers.fire("waiting").id
        date(a=3)
        client.triggers.apply("waiting", cron="@monthly", **options)
        assert client.tasks.show(run).state == "pending"


def test_service_has_the_order_and_another_is_no_change(node):
    seen = Path("seen").absolute()
    write({"job.sh": f"RAFTOS_RESULT={seen}; {NEWER}; exec sleep 600"})
    with node.client() as client:
        date(a=1, b=2)
        client.services.apply("order", script="job.sh", inputs=["a", "b"])
        wait_until("it has run", lambda: seen.exists() and seen.read_text(), 60)
        date(a=3)
        assert not client.services.apply("order", script="job.sh", inputs=["a", "b"]).changes
        client.services.remove("order")
    assert seen.read_text() == "2\n"
