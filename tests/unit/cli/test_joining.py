"""Tests of `raftos start` and the member directory, against the real API of three members.

A crash is simulated by running the command again, which must resume from the files written so far.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from raftos.client import Client, contexts
from raftos.config import Config, load
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Conflict, InvalidInput, NoQuorum
from raftos.host.home import Home
from raftos.security.keys import PLAIN, administrator, mint
from tests.ports import free_port
from tests.unit.cli.conftest import Raftos
from tests.unit.cli.terminal import RAFTOS
from tests.unit.client.conftest import SECRET

pytestmark = [pytest.mark.timeout(60)]


def load_config(folder: Path) -> Config:
    return load(folder / "member.json")


def test_join_writes_the_configuration_and_a_private_secret(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    done = raftos(
        "start", "--join", cluster[1], "--name", "n4", "--data-dir", str(folder), "--prepare", "-o", "json"
    )
    assert done.exit_code == 0, done.stderr
    config = load_config(folder)
    assert json.loads(done.stdout)["id"] == config.member_id
    assert config.name == "n4"
    assert config.joined is True
    assert config.cluster == "test"
    assert config.cluster_id == "c1"
    assert [voter.endpoint for voter in config.voters] == cluster
    assert Path(config.secret_file).read_text().strip() == SECRET.hex()
    assert Path(config.secret_file).stat().st_mode & 0o777 == 0o600
    assert not (folder / "joining.json").exists()
    with Client() as client:
        [mine] = [each for each in client.members.show().items if each.name == "n4"]
    assert mine.id == config.member_id
    assert mine.peer_address == config.peer_address
    assert mine.state == "joining"
    listed = json.loads(raftos("node", "ls", "-o", "json").stdout)["nodes"]
    assert [(node["name"], node["role"], node["state"]) for node in listed][-1] == (
        "n4",
        "learner",
        "joining",
    )


def test_restart_needs_no_cluster_and_rejects_another_name(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    start = ("start", "--data-dir", str(tmp_path / "mine"), "--prepare")
    assert raftos(*start, "--join", cluster[0], "--name", "n4").exit_code == 0
    before = (load_config(tmp_path / "mine"), memory_cluster.configuration)
    for name in ("n1", "n2", "n3"):
        memory_cluster.cut(name)
    assert raftos(*start).exit_code == 0
    assert raftos(*start, "--join", "http://127.0.0.1:9").exit_code == 0
    assert (load_config(tmp_path / "mine"), memory_cluster.configuration) == before
    assert raftos(*start, "--name", "n5").exit_code == 2


def test_interrupted_join_resumes_with_the_same_id(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    """The join is interrupted both before and after the cluster has added the member."""
    folder = tmp_path / "mine"
    start = (
        "start",
        "--join",
        cluster[0],
        "--data-dir",
        str(folder),
        "--name",
        "n4",
        "--prepare",
        "--timeout",
        "1",
    )
    for name in ("n1", "n2"):
        memory_cluster.cut(name)
    assert raftos(*start).exit_code == 5
    plan = Home(folder).plan()
    assert plan is not None
    for name in ("n1", "n2"):
        memory_cluster.heal(name)
    with Client() as client:
        client.members.add(plan.id, "n4", peer_address="127.0.0.1:1", endpoint="http://127.0.0.1:1")
    assert raftos("start", "--data-dir", str(folder), "--prepare").exit_code == 0
    assert load_config(folder).member_id == plan.id
    assert len(memory_cluster.configuration.peers) == 4
    with Client() as client:
        [mine] = [each for each in client.members.show().items if each.name == "n4"]
    assert mine.peer_address == load_config(folder).peer_address


def test_planned_port_is_replaced_if_taken_before_the_join(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    home = Home(tmp_path / "mine")
    plan = home.begin("n4", "voter")
    with socket.create_server(("127.0.0.1", plan.api_port)):
        assert raftos("start", "--data-dir", str(tmp_path / "mine"), "--prepare").exit_code == 0
    config = load_config(tmp_path / "mine")
    assert config.api_address != f"127.0.0.1:{plan.api_port}"
    assert config.peer_address == f"127.0.0.1:{plan.peer_port}"


def test_port_option_changes_only_the_api_address(raftos: Raftos, cluster: list[str], tmp_path: Path) -> None:
    folder = tmp_path / "mine"
    prepare_member(raftos, cluster, folder)
    before = edit_config(folder, advertised_peer_address="127.0.0.1:1", heartbeat_ms=50)
    new_port = free_port()
    start = ("start", "--data-dir", str(folder), "--prepare", "-o", "json")
    done = raftos(*start, "--join", "http://127.0.0.1:9", "--port", str(new_port))
    assert done.exit_code == 0, done.stderr
    assert json.loads(done.stdout)["endpoint"] == f"http://127.0.0.1:{new_port}"
    assert load_config(folder) == msgspec.structs.replace(before, api_address=f"127.0.0.1:{new_port}")
    assert raftos(*start).exit_code == 0
    assert load_config(folder).api_address == f"127.0.0.1:{new_port}"


def test_start_renews_only_the_admin_token_after_secret_rotation(raftos: Raftos, tmp_path: Path) -> None:
    port, data = str(free_port()), ("--data-dir", str(tmp_path / "mine"), "--prepare")
    assert (
        raftos("init", "--cluster", "own", "--advertise", "127.0.0.1", "--port", port, *data).exit_code == 0
    )
    home, before = Home(tmp_path / "mine"), contexts.load().contexts["own"]
    contexts.put("ann", msgspec.structs.replace(before, token=str(mint(PLAIN))))
    ann, old = contexts.load().contexts["ann"], home.secret_file.read_text()
    for secret, renewed in ((old + "ab" * 32, False), ("ab" * 32 + "\n" + old, True)):
        home.secret_file.write_text(secret)
        assert raftos("start", *data).exit_code == 0
        known = contexts.load().contexts
        assert (known["own"] != before) == renewed
        assert known["ann"] == ann
    assert known["own"] == home.admin_context()


def test_advertise_and_port_move_a_member(raftos, tmp_path):
    data, port = ("--data-dir", str(tmp_path), "--prepare"), free_port()
    assert raftos("init", "--advertise", "db1:4001", *data).exit_code == 2
    assert raftos("init", "--advertise", "127.0.0.1", "--port", str(free_port()), *data).exit_code == 0
    assert raftos("start", "--advertise", "db1", *data).exit_code == 0
    done = raftos("start", "--advertise", "no host", "--port", str(port), *data)
    assert done.exit_code == 0
    assert "is ignored" in done.stderr
    config = load_config(tmp_path)
    assert config.effective_endpoint == f"https://db1:{port}"
    assert config.api_address == f":{port}"


def edit_config(folder: Path, **settings: object) -> Config:
    """Override settings in `member.json`, and return the resulting configuration."""
    file = folder / "member.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    return load_config(folder)


def test_unchanged_port_is_accepted_while_the_daemon_runs(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    """A system service restarts with the same command line, so this must not rewrite the file."""
    folder = tmp_path / "mine"
    new_port = str(free_port())
    start = ("start", "--join", cluster[0], "--name", "n4", "--data-dir", str(folder), "--prepare")
    assert raftos(*start, "--port", new_port).exit_code == 0
    (folder / "data").mkdir()
    before = (folder / "member.json").stat()
    with daemon_of(folder), socket.create_server(("127.0.0.1", int(new_port))):
        assert raftos(*start, "--port", new_port).exit_code == 0
    after = (folder / "member.json").stat()
    assert after.st_ino == before.st_ino
    assert after.st_ctime_ns == before.st_ctime_ns
    assert load_config(folder).api_address == f"127.0.0.1:{new_port}"


def test_port_change_also_replaces_a_taken_peer_port(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    before = prepare_member(raftos, cluster, folder)
    new_port = free_port()
    with socket.create_server(("127.0.0.1", int(before.peer_address.rpartition(":")[2]))):
        start = ("start", "--data-dir", str(folder), "--prepare")
        assert raftos(*start, "--port", str(new_port)).exit_code == 0
    after = load_config(folder)
    assert after.api_address == f"127.0.0.1:{new_port}"
    assert after.peer_address not in {before.peer_address, after.api_address}


def test_port_change_updates_a_founding_members_voter_entry(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    before = prepare_member(raftos, cluster, folder)
    own = {
        "id": before.member_id,
        "name": "n4",
        "peer_address": before.peer_address,
        "endpoint": f"http://{before.api_address}",
    }
    edit_config(folder, joined=False, voters=[own])
    new_port = free_port()
    assert raftos("start", "--data-dir", str(folder), "--prepare", "--port", str(new_port)).exit_code == 0
    [voter] = load_config(folder).voters
    assert voter.endpoint == f"http://127.0.0.1:{new_port}"
    assert voter.peer_address == before.peer_address


def test_port_change_fails_if_the_port_is_taken_or_the_daemon_runs(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    before = prepare_member(raftos, cluster, folder)
    start = ("start", "--data-dir", str(folder), "--prepare", "--port")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        number = str(taken.getsockname()[1])
        done = raftos(*start, number)
        assert done.exit_code == 1
        assert f"port {number} is in use" in done.stderr
    with daemon_of(folder):
        done = raftos(*start, str(free_port()))
        assert done.exit_code == Conflict.exit_code
        assert "stop it" in done.stderr
    assert load_config(folder) == before


def prepare_member(raftos: Raftos, cluster: list[str], folder: Path) -> Config:
    done = raftos("start", "--join", cluster[0], "--name", "n4", "--data-dir", str(folder), "--prepare")
    assert done.exit_code == 0, done.stderr
    (folder / "data").mkdir()
    (folder / "data" / "journal").write_text("damaged")
    return load_config(folder)


def test_rejoin_gets_a_new_id_and_moves_or_purges_old_data(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    ids = [prepare_member(raftos, cluster, folder).member_id]
    for purge in ((), ("--purge",)):
        done = raftos("start", "--rejoin", *purge, "--data-dir", str(folder), "--prepare")
        assert done.exit_code == 0, done.stderr
        ids.append(load_config(folder).member_id)
        assert not (folder / "data").exists()
        (folder / "data").mkdir()
    assert len(set(ids)) == 3
    assert memory_cluster.configuration.removed == tuple(ids[:2])
    kept = [each.name for each in folder.iterdir() if each.name.startswith("data.was")]
    assert kept == [f"data.was-{ids[0]}"]
    assert (folder / kept[0] / "journal").read_text() == "damaged"


@pytest.mark.parametrize("step", ["decided", "moved", "unconfigured", "joined"])
def test_interrupted_rejoin_resumes_from_every_step(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path, step: str
) -> None:
    folder = tmp_path / "mine"
    old = prepare_member(raftos, cluster, folder)
    home = Home(folder)
    remove(old.member_id)
    plan = home.begin("n4", "voter", replaces=old.member_id)
    steps: dict[str, Callable[[], object]] = {
        "decided": lambda: None,
        "moved": lambda: home.data.rename(folder / f"data.was-{old.member_id}"),
        "unconfigured": home.config_file.unlink,
        "joined": lambda: finish_join(home),
    }
    for each, act in steps.items():
        act()
        if each == step:
            break
    done = raftos("start", "--data-dir", str(folder), "--prepare")
    assert done.exit_code == 0, done.stderr
    assert load_config(folder).member_id == plan.id
    assert memory_cluster.configuration.removed == (old.member_id,)
    assert len(memory_cluster.configuration.peers) == 4
    assert (folder / f"data.was-{old.member_id}" / "journal").read_text() == "damaged"
    assert home.plan() is None
    assert home.data.exists() is (step == "joined")


def test_purge_deletes_only_what_raftos_created(raftos, cluster, tmp_path):
    home = Home(tmp_path / "mine")
    old = prepare_member(raftos, cluster, home.folder)
    (home.data / "results.csv").touch()
    (home.data / "lost+found").mkdir()
    assert raftos("start", "--rejoin", "--purge", "--data-dir", str(home.folder), "--prepare").exit_code == 0
    assert [each.name for each in home.folder.glob(f"data.was-{old.member_id}/*")] == ["results.csv"]
    assert [each.name for each in home.data.iterdir()] == ["lost+found"]


@pytest.mark.parametrize("cause", ["removed id", "automatic repair", "taken name"])
def test_rejoin_can_be_repeated_after_another_id_had_its_name(raftos, cluster, tmp_path, cause):
    old, home = prepare_member(raftos, cluster, tmp_path / "mine"), Home(tmp_path / "mine")
    rejoin = ("start", "--rejoin", "--purge", "--data-dir", str(home.folder), "--prepare")
    remove(old.member_id)
    other = home.begin_rejoin(old, "voter").id if cause == "removed id" else "other"
    endpoint = "http://127.0.0.1:1" if cause == "taken name" else old.effective_endpoint
    with Client() as client:
        client.members.add(other, "n4", peer_address=old.peer_address, endpoint=endpoint)
    if cause == "taken name":
        assert raftos(*rejoin).exit_code == Conflict.exit_code
        assert (home.data / "journal").exists()
    if cause != "automatic repair":
        remove(other)
    assert raftos(*rejoin).exit_code == 0
    assert home.config().member_id not in {old.member_id, other}


def remove(member_id: str) -> None:
    with Client() as client:
        client.members.remove(member_id)


def finish_join(home: Home) -> None:
    """Complete the join but keep the plan, as if the process had crashed before deleting it."""
    with Client() as client:
        home.finish(client)
    home.data.mkdir()


@pytest.mark.parametrize("used", [True, False])
def test_moved_directory_is_detected_and_reported_once(
    raftos: Raftos, cluster: list[str], tmp_path: Path, used: bool
) -> None:
    folder, renamed = tmp_path / "mine", tmp_path / "renamed"
    before = prepare_member(raftos, cluster, folder)
    if not used:
        shutil.rmtree(folder / "data")
    folder.rename(renamed)
    start = ("start", "--data-dir", str(renamed), "--prepare")
    done = raftos(*start)
    assert done.exit_code == 0
    assert f"moved here from {folder}" in done.stderr
    assert load_config(renamed) == msgspec.structs.replace(
        before, data_dir=str(renamed / "data"), secret_file=str(renamed / "secret")
    )
    done = raftos(*start)
    assert done.exit_code == 0
    assert "moved" not in done.stderr


def test_moved_directory_without_its_secret_is_rejected(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder, renamed = tmp_path / "mine", tmp_path / "renamed"
    before = prepare_member(raftos, cluster, folder)
    folder.rename(renamed)
    (renamed / "secret").unlink()
    done = raftos("start", "--data-dir", str(renamed), "--prepare")
    assert done.exit_code == 2
    assert "moved" in done.stderr
    assert before.secret_file in done.stderr
    assert load_config(renamed) == before


def test_copy_of_a_member_directory_is_rejected(raftos: Raftos, cluster: list[str], tmp_path: Path) -> None:
    folder, copy = tmp_path / "mine", tmp_path / "copy"
    before = prepare_member(raftos, cluster, folder)
    shutil.copytree(folder, copy)
    done = raftos("start", "--data-dir", str(copy), "--prepare")
    assert done.exit_code == Conflict.exit_code
    assert f"--data-dir {folder}" in done.stderr
    assert load_config(copy) == before
    assert raftos("start", "--data-dir", str(folder), "--prepare").exit_code == 0


def test_external_data_and_secret_paths_are_kept(raftos: Raftos, cluster: list[str], tmp_path: Path) -> None:
    """If the external data is missing, an older local data directory must not replace it."""
    folder, disk = tmp_path / "mine", tmp_path / "disk"
    prepare_member(raftos, cluster, folder)
    start = ("start", "--data-dir", str(folder), "--prepare")
    shutil.move(folder / "data", disk / "data")
    shutil.move(folder / "secret", disk / "secret")
    before = edit_config(folder, data_dir=str(disk / "data"), secret_file=str(disk / "secret"))
    assert raftos(*start).exit_code == 0
    shutil.rmtree(disk / "data")
    assert raftos(*start).exit_code == 0
    (folder / "data").mkdir()
    done = raftos(*start)
    assert done.exit_code == 2
    assert str(disk / "data") in done.stderr
    assert load_config(folder) == before


def test_symlink_at_the_old_path_needs_no_configuration_change(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder, renamed = tmp_path / "mine", tmp_path / "renamed"
    before = prepare_member(raftos, cluster, folder)
    folder.rename(renamed)
    folder.symlink_to(renamed)
    for name in (folder, renamed):
        assert raftos("start", "--data-dir", str(name), "--prepare").exit_code == 0
    assert load_config(renamed) == before


@contextlib.contextmanager
def daemon_of(folder: Path) -> Iterator[None]:
    """Simulate a running daemon with a process that locks the data directory."""
    program = "import fcntl, os, sys; fcntl.flock(os.open(sys.argv[1], os.O_RDONLY), 2); print(1); input()"
    with subprocess.Popen(
        [sys.executable, "-uc", program, str(folder / "data")], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        yield
        holder.kill()


def test_rejoin_is_rejected_while_the_daemon_runs(raftos: Raftos, cluster: list[str], tmp_path: Path) -> None:
    folder = tmp_path / "mine"
    prepare_member(raftos, cluster, folder)
    with daemon_of(folder):
        done = raftos("start", "--rejoin", "--data-dir", str(folder), "--prepare")
    assert done.exit_code == Conflict.exit_code
    assert "stop it" in done.stderr
    assert Home(folder).plan() is None


@pytest.mark.slow
def test_concurrent_starts_join_exactly_one_member(
    cluster: list[str], memory_cluster: MemoryCluster, home: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    start = ("start", "--join", cluster[0], "--name", "n4", "--data-dir", str(folder), "--prepare")
    processes = [
        subprocess.Popen([*RAFTOS, *start], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        for _ in range(4)
    ]
    results = [(process.communicate()[1], process.returncode) for process in processes]
    for stderr, code in results:
        assert code == 0 or (code, "another `raftos start`" in stderr) == (Conflict.exit_code, True), results
    assert 0 in {code for _, code in results}
    peers = {peer.id for peer in memory_cluster.configuration.peers}
    assert peers == {load_config(folder).member_id, "n1", "n2", "n3"}


def test_start_is_rejected_while_the_directory_is_locked(
    raftos: Raftos, cluster: list[str], tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    start = ("start", "--data-dir", str(folder), "--prepare")
    with Home(folder).exclusively():
        for more in ((), ("--rejoin",), ("--join", cluster[0], "--name", "n4")):
            done = raftos(*start, *more)
            assert done.exit_code == Conflict.exit_code
            assert str(folder) in done.stderr
        assert list(folder.iterdir()) == []
    assert raftos(*start, "--join", cluster[0], "--name", "n4").exit_code == 0


def test_start_explains_a_missing_member_corrupt_plan_or_orphaned_data(
    raftos: Raftos, cluster: list[str], home: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    start = ("start", "--data-dir", str(folder), "--prepare")
    assert "`raftos join HOST`" in raftos(*start).stderr
    assert not folder.exists()
    assert raftos(*start, "--rejoin").exit_code == 2
    assert raftos(*start, "--purge").exit_code == 2
    folder.mkdir(exist_ok=True)
    (folder / "joining.json").write_text("{")
    assert "joining.json" in raftos(*start).stderr
    (folder / "joining.json").unlink()
    (folder / "data" / "journal").mkdir(parents=True)
    with pytest.raises(InvalidInput, match="contains data"):
        Home(folder).begin("n4", "voter")


def test_join_that_was_given_up_names_the_remedy_that_works(raftos, cluster, tmp_path):
    plan = Home(tmp_path / "mine").begin("n4", "voter")
    with Client() as client:
        client.members.add(plan.id, "n4", peer_address=plan.peer_address, endpoint=plan.endpoint)
    remove(plan.id)
    start = ("start", "--data-dir", str(tmp_path / "mine"), "--prepare", "--join", cluster[0], "--name", "n4")
    assert "repeat the command" in raftos(*start).stderr
    assert raftos(*start).exit_code == 0


def test_rejected_join_deletes_its_plan(raftos: Raftos, cluster: list[str], tmp_path: Path) -> None:
    folder = tmp_path / "mine"
    start = ("start", "--data-dir", str(folder), "--prepare", "--join", cluster[0])
    taken = raftos(*start, "--name", "n1")
    assert taken.exit_code == Conflict.exit_code
    assert "n1" in taken.stderr
    assert Home(folder).plan() is None
    assert raftos(*start, "--name", "n4").exit_code == 0
    assert load_config(folder).name == "n4"


def test_start_rejects_a_name_that_differs_from_the_plan(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    home = Home(tmp_path / "mine")
    home.begin("n4", "voter")
    done = raftos("start", "--join", cluster[0], "--data-dir", str(home.folder), "--name", "n5", "--prepare")
    assert done.exit_code == 2
    assert "n4" in done.stderr
    assert len(memory_cluster.configuration.peers) == 3


def test_rejoin_without_a_quorum_changes_nothing(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    folder = tmp_path / "mine"
    before = prepare_member(raftos, cluster, folder)
    for name in ("n1", "n2", "n3"):
        memory_cluster.cut(name)
    done = raftos("start", "--rejoin", "--data-dir", str(folder), "--prepare", "--timeout", "1")
    assert done.exit_code == NoQuorum.exit_code
    assert Home(folder).plan() is None
    assert (folder / "data" / "journal").read_text() == "damaged"
    assert raftos("start", "--data-dir", str(folder), "--prepare").exit_code == 0
    assert load_config(folder) == before


def test_join_without_a_token_suggests_a_context(raftos: Raftos, home: Path, tmp_path: Path) -> None:
    done = raftos("start", "--join", "http://127.0.0.1:9", "--data-dir", str(tmp_path / "mine"), "--prepare")
    assert done.exit_code == 2
    assert "--context" in done.stderr


def test_plan_round_trips_through_a_private_file(tmp_path: Path) -> None:
    home = Home(tmp_path / "mine")
    plan = home.begin("n4", "learner", replaces="abc", purge=True)
    assert (
        home.plan()
        == plan
        == msgspec.json.decode((home.folder / "joining.json").read_bytes(), type=type(plan))
    )
    assert (home.folder / "joining.json").stat().st_mode & 0o777 == 0o600


def test_join_can_be_retried_under_another_name(
    raftos: Raftos, cluster: list[str], memory_cluster: MemoryCluster, tmp_path: Path
) -> None:
    """This also holds if an attempt that reached no member left a plan with the first name."""
    join = ("join", "--token", str(administrator(SECRET, PLAIN)), "--data-dir", str(tmp_path), "--prepare")
    assert raftos(*join, "http://127.0.0.1:9", "--name", "n1", "--timeout", "0.2s").exit_code == 5
    taken = raftos(*join, cluster[0], "--name", "n2")
    assert taken.exit_code == 4
    assert "'n2' belongs to another member" in taken.stderr
    assert "--name NAME" in taken.stderr
    assert raftos(*join, "http://127.0.0.1:9", "--name", "n2", "--timeout", "0.2s").exit_code == 5
    assert raftos(*join, cluster[0], "--name", "n9").exit_code == 0
    assert load_config(tmp_path).name == "n9"


def test_unresolvable_host_fails_before_a_plan_is_written(
    raftos: Raftos, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the client would retry the DNS lookup until its timeout."""

    def unknown(*_question: object, **_how: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    token = str(administrator(SECRET, "a" * 26))
    refused = raftos("join", "db9", "--token", token, "--data-dir", str(tmp_path / "mine"))
    assert refused.exit_code == 5
    assert "db9: Name or service" in refused.stderr
    assert not list((tmp_path / "mine").iterdir())


@pytest.mark.root
def test_purge_is_rejected_before_the_removal_if_it_would_empty_a_mount(
    raftos, cluster, memory_cluster, tmp_path, bind_mount
):
    home = Home(tmp_path / "mine")
    old = prepare_member(raftos, cluster, home.folder)
    kept = bind_mount(home.data / "agent/volumes/a")
    rejoin = ("start", "--rejoin", "--purge", "--data-dir", str(home.folder), "--prepare")
    assert raftos(*rejoin).exit_code == 0
    bind_mount(home.data / "files/archive")
    done = raftos(*rejoin)
    assert kept.exists()
    assert done.exit_code == 1
    assert "archive is a mount point" in done.stderr
    assert memory_cluster.configuration.removed == (old.member_id,)
