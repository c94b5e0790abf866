"""Eight consumer processes send 1,000 mails through aiosmtpd, which is down for a minute."""

import mailbox
import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

import raftos
from raftos.client.replicated import QueueCountsV2
from tests.cluster.replicated.faults import LIMIT_S, running_module, stop
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

ITEMS = 1000
ITEMS_BEFORE_OUTAGE = 100
OUTAGE_S = 60


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def mail_server(folder, port):
    arguments = ["-n", "-l", f"127.0.0.1:{port}", "-c", "aiosmtpd.handlers.Mailbox", folder / "inbox"]
    with running_module("aiosmtpd", *arguments, env={**os.environ, "PYTHONPATH": str(folder / "libraries")}):
        wait_until("the mail server listens", lambda: is_listening(port), LIMIT_S)
        yield


@contextmanager
def running_consumers(folder, port):
    with ExitStack() as stack, (folder / "consumers.log").open("ab") as log:
        processes = []
        for kind in ["blocking", "async"] * 4:
            arguments = ["tests.cluster.replicated.mailer", kind, str(port)]
            processes.append(
                stack.enter_context(running_module(*arguments, stdout=subprocess.PIPE, stderr=log))
            )
        for process in processes:
            assert process.stdout.readline() == b"opened\n"
        yield
        for process in processes:
            stop(process)


def wait_for_items(queue, count):
    def are_finished():
        counts = queue.counts()
        return counts.acknowledged + counts.failed == count

    wait_until(f"{count} items are finished", are_finished, 2 * LIMIT_S, 0.5)


def test_no_item_fails_while_the_mail_server_is_down(raftos_cluster, tmp_path):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", tmp_path / "libraries"]
    subprocess.run([*install, "aiosmtpd>=1.4,<2"], check=True)
    port = free_port()
    queue = raftos_cluster.client().replicated.open("mail", raftos.WorkQueueV2)
    with running_consumers(tmp_path, port):
        with mail_server(tmp_path, port):
            for item in range(ITEMS_BEFORE_OUTAGE):
                queue.put(item)
            wait_for_items(queue, ITEMS_BEFORE_OUTAGE)
        restart_at_s = time.monotonic() + OUTAGE_S
        for item in range(ITEMS_BEFORE_OUTAGE, ITEMS):
            queue.put(item)
        time.sleep(max(0, restart_at_s - time.monotonic()))
        with mail_server(tmp_path, port):
            wait_for_items(queue, ITEMS)

    counts = raftos_cluster.client().replicated.open("mail", raftos.WorkQueueV2).counts()
    assert counts == QueueCountsV2(ready=0, leased=0, failed=0, acknowledged=ITEMS, delayed=0)
    mails = list(mailbox.Maildir(tmp_path / "inbox"))
    assert sorted(int(mail["Subject"]) for mail in mails) == list(range(ITEMS))
    assert max(int(mail.get_payload()) for mail in mails) > 2, "the outage caused no repeated failure"
