"""Real programs on two mounts of one folder, while members are killed in turn."""

import gzip
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.gateway import needs
from tests.cluster.harness.mounts import killing_members, mounted, needs_fuse, shell

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600), needs("git", "logrotate"), *needs_fuse]
GIT = "git -c user.name=ann -c user.email=ann@example.com"
INSERT = """
import sqlite3, sys
db = sqlite3.connect("db", timeout=300, isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS rows (writer, number, filler)")
for number in range(int(sys.argv[2])):
    db.execute("INSERT INTO rows VALUES (?, ?, randomblob(3000))", (sys.argv[1], number))
print(*db.execute("PRAGMA integrity_check"), *db.execute("SELECT count(DISTINCT writer || number) FROM rows"))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("shared"), 3) as found:
        found.start()
        yield found


@pytest.fixture
def mounts(cluster, tmp_path):
    root, both = f"/{tmp_path.name}", (tmp_path / "a", tmp_path / "b")
    assert cluster.cli("fs", "mkdir", root).exit_code == 0
    with mounted(cluster, root, both[0]), mounted(cluster, root, both[1]):
        yield both
        assert not list(both[0].rglob("*.conflict-*"))


def test_both_push_to_one_repository(cluster, mounts, tmp_path):
    def push(mount):
        shell(f"git clone -q file://{mount}/repo {mount.name}-clone", tmp_path)
        script = f"""for n in $(seq 12); do
            echo $n > {mount.name}$n; git add .; {GIT} commit -qm $n
            for try in $(seq 99); do git push -q && continue 2; {GIT} pull -q --rebase; done; exit 1
        done"""
        shell(script, tmp_path / f"{mount.name}-clone")

    shell(f"git init -q first; {GIT} -C first commit -qm 0 --allow-empty", tmp_path)
    shell(f"git clone -q --bare file://{tmp_path}/first repo", mounts[0])
    with killing_members(cluster), ThreadPoolExecutor(2) as pool:
        list(pool.map(push, mounts))
    for mount in mounts:
        assert shell("git fsck --strict --no-dangling; git rev-list --count HEAD", mount / "repo") == "25\n"


def test_four_workers_claim_each_file_once(cluster, mounts, tmp_path):
    def work(mount):
        claimed = []
        while waiting := sorted((mount / "new").iterdir()):
            for file in waiting:
                with suppress(FileNotFoundError):
                    claimed.append(file.rename(mount / "cur" / file.name))
        return [int(each.read_text()) for each in claimed]

    shell("mkdir new cur", mounts[0])
    with cluster.client() as client:
        client.files.put_many((f"/{tmp_path.name}/new/{n}", b"%d" % n) for n in range(1000))
    for mount in mounts:
        assert shell("flock lock ls new | wc -l", mount) == "1000\n"
    with killing_members(cluster), ThreadPoolExecutor(4) as pool:
        claims = list(pool.map(work, mounts * 2))
    assert sorted(number for each in claims for number in each) == list(range(1000))
    assert all(claims[at] + claims[at + 2] for at in (0, 1))


def test_both_insert_into_one_database(cluster, mounts):
    def insert(mount, rows=100):
        return subprocess.check_output([sys.executable, "-c", INSERT, mount.name, str(rows)], cwd=mount)

    with killing_members(cluster), ThreadPoolExecutor(2) as pool:
        list(pool.map(insert, mounts))
    assert [insert(each, 0) for each in mounts] == [b"('ok',) (200,)\n"] * 2


def test_both_append_to_one_rotated_log(cluster, mounts, tmp_path):
    a, b = mounts
    (tmp_path / "config").write_text(
        f"{a}/log {{\nrotate 999\ncreate\ncompress\ndelaycompress\nmissingok\n}}\n"
    )
    (tmp_path / "logger.py").write_text("""
import logging.handlers, time
logging.basicConfig(handlers=[logging.handlers.WatchedFileHandler("log")], format="%(message)s")
for number in range(1, 301):
    logging.error("logger%d", number)
    time.sleep(0.03)
""")
    with killing_members(cluster), ThreadPoolExecutor(3) as pool:
        loop = "for n in $(seq 300); do echo {}$n >> log; done"
        writers = [pool.submit(shell, loop.format(each.name), each) for each in mounts]
        writers.append(pool.submit(shell, f"{sys.executable} ../logger.py", b))
        while wait(writers, 3).not_done:
            subprocess.run(["logrotate", "-f", "-s", "state", "config"], cwd=tmp_path, check=False)
        assert [each.result() for each in writers] == [""] * 3
    logs = [(gzip.decompress if each.suffix == ".gz" else bytes)(each.read_bytes()) for each in a.iterdir()]
    expected = [f"{name}{number}" for name in ("a", "b", "logger") for number in range(1, 301)]
    assert sorted(b"".join(logs).decode().split()) == sorted(expected)
    assert sum(map(bool, logs)) > 2
