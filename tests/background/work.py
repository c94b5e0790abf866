"""Gives every background job work: `python -m tests.background.work FOLDER`, with `clock.c` preloaded."""

import os
import sqlite3
import ssl
import sys
import threading
import time
import urllib.request
from contextlib import closing, suppress
from pathlib import Path

from raftos import Client
from raftos.errors import Unauthorized
from raftos.state import db_files
from tests.aging.team import DAY_S, age_files, script_with_library
from tests.background.probes import WORK
from tests.background.site import AGENT, ENDPOINTS, MEMBERS, Site
from tests.deploy.tools import output
from tests.receiver import receiving
from tests.waiting import wait_until

IMAGE = "localhost/busybox:test"
LARGE = os.urandom(3 << 20)


def wait_for_work(site, *jobs, action=lambda: None, polls=80):
    """Repeat `action` until the jobs have worked. It counts polls, because the clocks may jump."""
    for _ in range(polls):
        if all((site.folder / "worked" / job).exists() for job in jobs):
            return
        action()
        time.sleep(1.5)


def post(site, url, body):
    headers = {"Authorization": f"Bearer {site.token}", "Content-Type": "application/json"}
    request = urllib.request.Request(url, body.encode(), headers)  # noqa: S310 - the test's own members
    urllib.request.urlopen(request, timeout=60, context=ssl._create_unverified_context()).close()  # noqa: S310, S323


def store_data(site, admin):
    admin.files.put("/large", LARGE)
    admin.files.put_many([(f"/small/{number}", os.urandom(5_000)) for number in range(400)])
    admin.files.put("/bucket/object", b"expires")
    rules = '{"path": "/bucket", "lifecycle": [{"id": "old", "prefix": "", "days": 1}]}'
    post(site, f"{ENDPOINTS[0]}/v1/files/set_rules", rules)
    for _ in range(3):
        post(site, f"https://{MEMBERS['db1']}:2379/v3/kv/put", '{"key": "YQ==", "value": "YQ=="}')
    admin.secrets.set("password", b"secret")
    admin.beacons.announce("chat/room", "ann")
    admin.chat.create("long")
    admin.chat.send_many("long", ["many words " * 5_000] * 12, sender="ann")
    admin.chat.search("absent")
    with site.client(site.token[:-8] + "0" * 8) as stranger, suppress(Unauthorized):
        stranger.kv.list()
    with closing(admin.kv.watch("absent")) as changes:
        threading.Thread(target=next, args=(changes, None), daemon=True).start()
        wait_for_work(site, "watchers")
        admin.kv.put("absent", b"")

    def write_much():
        for number in range(24):
            admin.kv.put(f"large/{number}", os.urandom(1_000_000))

    wait_for_work(site, "writeback", action=write_much)
    admin.kv.delete_prefix("large/")


def run_tasks(site, admin):
    """Returns the environment that a job of an ordinary user has left in the cache."""
    admin.access.put_user("ann", "user", password="password", policies=["personal"])
    with site.client(admin.access.login("ann", "password").token) as ann:
        job = ann.jobs.submit(script_with_library(site.folder, 1, "data"), cpu=0.1)
        task = ann.tasks.submit(["echo", "kept"], cpu=0.1, keep_logs=True)
        for each in (job, task):
            done = ann.tasks.wait(each.id, timeout_s=180)
            assert done.state == "succeeded", done
        session = ann.sessions.open(cpu=0.1)
        wait_for_work(site, "session checks")
        ann.sessions.close(session.id)
    site.import_image(IMAGE)
    admin.triggers.add("nightly", ["true"], cron="@daily", cpu=0.1)
    admin.services.run("web", ["sleep", "3000"], ports=["https"], check="none", tls=True, cpu=0.1)
    wait_for_work(site, "instance sampling")
    [environment] = (site.folder / AGENT).glob("*homes/*/.cache/raftos/jobs/*/")
    assert environment.stat().st_uid != 0
    return environment


def let_time_pass(site, admin, environment):
    age_files(site.variables(AGENT)["RAFTOS_TASK_HOME_DIR"], 40 * DAY_S)
    jobs = (
        "audit summary", "cache eviction", "chunk demotion", "image eviction",
        "instance certificates", "job file expiry", "object expiry", "scrub", "unreferenced chunks",
    )  # fmt: skip

    def pass_hour():
        """A jump causes an election, so the leader's hourly jobs must become due a little later."""
        site.advance(3_600)
        time.sleep(2)
        site.advance(3_600 - 8)
        time.sleep(8)

    for _ in range(8):  # Each jump also scrubs one part of the disks.
        site.advance(5 * DAY_S)
        time.sleep(2)
    wait_for_work(site, *jobs, action=pass_hour, polls=10)
    wait_for_work(site, "chunk promotion", action=lambda: admin.files.cat("/large"))
    wait_until("the environment is evicted", lambda: not environment.exists())
    assert IMAGE not in output("podman", "images", "--format={{.Names}}")
    assert not list(admin.files.ls("/bucket"))


def damage_member(site, admin):
    """It also loses a sole replica, misses a purge, and returns with a second secret."""

    def upload_through_db3():
        with Client([ENDPOINTS[2]], token=site.token, timeout_s=60) as client:
            client.files.put("/scratch/file", os.urandom(1 << 20))
        return wait_until("a replica is reported", lambda: admin.files.stat("/scratch/file").replicas)

    def is_loss_certain():
        checked = admin.files.fsck(deep=True)
        return checked.lost and not checked.down

    admin.files.put("/damaged", LARGE[::-1])
    admin.files.put("/purged", os.urandom(1 << 20))
    admin.files.mkdir("/scratch")
    admin.files.set("/scratch", copies=1)
    # The client fails over if db3 briefly has no quorum, and another member then stores the replica.
    wait_until("db3 has the sole replica", lambda: upload_through_db3() == ["db3"], limit_s=120)
    admin.files.rm("/scratch/file")
    site.wait_for_members()
    site.stop("db3")
    admin.files.rm("/purged")
    admin.files.purge("/purged")
    data = site.home("db3").data
    for file in filter(Path.is_file, (*data.glob("files/chunks/**/*"), *data.glob("files/small/*/*"))):
        with file.open("r+b") as content:
            content.write(b"damage" * 1_000)
    site.write_private("secret", f"{site.secret.hex()} {os.urandom(32).hex()}")
    site.start("db3")
    # The jobs alone do not show this: the purged chunk seems lost too, until db3 has applied the purge.
    wait_until("the sole replica is found to be lost", is_loss_certain, limit_s=120, poll_s=1.5)
    wait_for_work(site, "damaged chunks", "lost chunks")
    assert [each.path for each in admin.files.drop_lost()] == ["/scratch/file"]
    site.wait_for_members()
    site.stop("db3")
    with closing(sqlite3.connect(db_files.current_file(data / "state"))) as db, db:
        db.execute("UPDATE machine SET state_hash = zeroblob(16)")
    site.start("db3", RAFTOS_AUTO_REPAIR="false")
    wait_for_work(site, "quarantine record")
    site.stop("db3")
    site.start("db3")
    site.wait_for_members()
    assert admin.files.cat("/damaged") == LARGE[::-1]


def shut_down_agent(site, admin):
    task = admin.tasks.submit(["sleep", "3000"], cpu=0.1, stop_timeout_s=60)
    wait_until("the task runs", lambda: admin.tasks.show(task.id).state == "running", 60)
    site.stop(AGENT)


def main():
    with closing(Site(Path(sys.argv[1]))) as site, receiving() as receiver:
        os.environ["RAFTOS_ALARM_WEBHOOK"] = receiver.webhook
        os.environ["RAFTOS_HEARTBEAT_URL"] = receiver.heartbeat_url
        site.set_up()
        with site.client() as admin:
            store_data(site, admin)
            environment = run_tasks(site, admin)
            wait_for_work(site, "etcd compaction")  # It needs one leader for over a minute.
            admin.backup.set_max_age(1)
            wait_for_work(site, "alarm webhook")
            admin.backup.set_max_age(None)
            damage_member(site, admin)
            let_time_pass(site, admin, environment)
            shut_down_agent(site, admin)
            wait_for_work(site, *WORK, polls=10)
        for name in MEMBERS:
            site.stop(name)


if __name__ == "__main__":
    main()
