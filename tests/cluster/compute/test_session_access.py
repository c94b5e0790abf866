"""Commands, copies and OpenSSH in a session on an isolated agent."""

import os
import random
import shlex
import stat
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from raftos.errors import Conflict, Denied, InvalidInput, NotFound, RaftosError
from tests.cluster.compute.session_users import admin, expect, owner, token
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root, new_token
from tests.deploy.tools import program
from tests.waiting import wait_until

__all__ = ["admin", "owner", "token"]  # Imported fixtures.


pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), needs_root]
SHARE = {"cpu": 1000, "memory": 128 << 20}
RAFTOS = str(Path(sys.executable).with_name("raftos"))
DATA = random.Random(1).randbytes(5 << 20)
SECRET = 'it\'s "two"\n$lines'
FIND_CLI = b'find "${PATH##*:}" -name raftos'
"""It does not follow the link, because tox lets no other user read its environments."""
NOT_UTF8 = os.fsdecode(b"caf\xe9")


@pytest.fixture
def session(admin, owner, token):
    admin.secrets.set("db/key", SECRET)
    admin.access.set_policy("db", read=["secret:db/"], write=["tasks"])
    admin.access.attach_policy("db", f"token:{token.split('_')[2]}")
    return owner.sessions.open(needs=SHARE, secrets=["db/key"], access="viewer").id


@pytest.fixture
def variables(shared, token):
    with shared.environment():
        return os.environ | {"RAFTOS_TOKEN": token}


@pytest.fixture
def local(variables, tmp_path):
    """Runs a local program as the session's owner."""

    def run(*argv, code=0, stdin=b""):
        done = subprocess.run(
            argv, env=variables, cwd=tmp_path, input=stdin, capture_output=True, timeout=120, check=False
        )
        assert done.returncode == code, done.stderr
        return done

    return run


@pytest.fixture
def tree(tmp_path):
    root = tmp_path / "tree"
    (root / "empty").mkdir(parents=True)
    (root / "-a b").mkdir()
    for name, data in {
        "data": DATA,
        "run": b"#!/bin/sh\r\n",
        f"-a b/{'é' * 90}\n": b"",
        NOT_UTF8: b"x",
    }.items():
        (root / name).write_bytes(data)
    (root / "run").chmod(0o750)
    (root / "link").symlink_to("../missing")
    os.link(root / "run", root / "same")
    os.utime(root / "run", (10**9, 10**9))
    return root


def listing(root):
    def content(path):
        if path.is_symlink():
            return path.readlink()
        return path.is_file() and (path.read_bytes(), int(path.stat().st_mtime))

    return {path.relative_to(root): (path.lstat().st_mode, content(path)) for path in root.rglob("*")}


def shell(client, session, script):
    ran = client.sessions.run(session, ["sh", "-ec", script])
    assert ran.exit_code == 0, ran.stderr
    return ran.stdout.decode()


def test_ssh_scp_rsync_and_git_work_through_every_member(shared, owner, session, local, tree, tmp_path):
    for name, package in {"/usr/sbin/sshd": "openssh-server", "rsync": "rsync", "git": "git"}.items():
        program(name, package)
    manual = (Path(__file__).parents[3] / "docs/howto/sessions.md").read_text()
    config = manual[manual.index("Host session-*") :].partition("```")[0]
    files = []
    for member in shared.members:
        files.append(tmp_path / f"{member.name}.config")
        files[-1].write_text(
            config.replace("ProxyCommand raftos", f"ProxyCommand {RAFTOS} --endpoint {member.endpoint}")
        )
    host, (first, second, third) = f"session-{session}", map(str, files)

    probe = 'whoami; pwd; printf %s "$DB_KEY"; command -v raftos; cat /proc/self/cgroup; ssh -V; cat; exit 7'
    expected = owner.sessions.run(session, ["sh", "-c", probe]).stdout
    assert expected.startswith(b"raftos-")
    for file in files:
        done = local("ssh", "-F", file, host, probe, code=7, stdin=DATA)
        assert done.stdout == expected + DATA
        assert done.stderr.startswith(b"OpenSSH")
    assert (
        b"/.bin/raftos"
        in local("ssh", "-F", first, "-tt", host, stdin=b"tty && %b; exit\n" % FIND_CLI).stdout
    )

    local("scp", "-F", first, "tree/data", f"{host}:by-scp")
    local("scp", "-F", second, f"{host}:by-scp", "back")
    assert (tmp_path / "back").read_bytes() == DATA

    local("rsync", "-a", "-e", f"ssh -F {second}", "tree/", f"{host}:by-rsync")
    local("rsync", "-a", "-e", f"ssh -F {third}", f"{host}:by-rsync/", "synced")
    assert listing(tmp_path / "synced") == listing(tree)

    shell(
        owner, session, "cd by-rsync; git init; git add .; git -c user.name=a -c user.email=a@b commit -m a"
    )
    local("git", "-c", f"core.sshCommand=ssh -F {third}", "clone", f"{host}:by-rsync", "clone")
    assert (tmp_path / "clone/data").read_bytes() == DATA


def check_ssh(shared, client, session, tmp_path):
    proxy = f"ProxyCommand={RAFTOS} session ssh --stdio {session}"
    options = [
        "-F",
        "none",
        "-o",
        proxy,
        "-o",
        "StrictHostKeyChecking=no",
        "-o",
        f"UserKnownHostsFile={tmp_path}/hosts",
    ]
    with shared.environment():
        printed = subprocess.check_output(
            ["ssh", *options, "session@any", "whoami; pwd"], text=True, timeout=60
        )
    assert printed == shell(client, session, "whoami; pwd")
    return printed.split()[0]


def test_ssh_and_raftos_work_on_a_member(shared, admin, tmp_path):
    where = {"node": shared.members[0].name}
    session = admin.sessions.open(needs=SHARE, where=where, unenforced=True, access="viewer").id
    assert check_ssh(shared, admin, session, tmp_path) == "root"
    assert "viewer" in shell(admin, session, "PATH=$RAFTOS_TASK_BIN; raftos whoami")
    admin.sessions.close(session)


def test_ssh_works_for_an_account_without_a_shell_or_home(shared, admin, tmp_path):
    with isolated_agent(shared, tmp_path / "agent", "shared-uid", RAFTOS_TASK_UID_BASE="0"):
        session = admin.sessions.open(needs=SHARE, where={"node": "shared-uid"}, unenforced=True).id
        assert check_ssh(shared, admin, session, tmp_path) == "nobody"
        admin.sessions.close(session)
        admin.machines.drain("shared-uid")


def test_exec_has_the_sessions_limits_and_variables_and_ends_with_it(owner, session, local):
    done = local(
        RAFTOS, "session", "exec", session, "--", "sh", "-c", "cat; echo e >&2; exit 3", code=3, stdin=DATA
    )
    assert done.stdout == DATA
    assert done.stderr == b"e\n"
    local(RAFTOS, "session", "exec", session, "--", "no-such-program", code=127)
    local(RAFTOS, "session", "exec", "999999", "--", "true", code=125)
    with pytest.raises(InvalidInput):
        owner.sessions.run(session, [])
    assert shell(owner, session, 'nproc; printf %s "$DB_KEY"; test "$PWD" = "$HOME"') == f"1\n{SECRET}"
    with owner.sessions.attach(session) as terminal:
        terminal.write(b"echo $(%b) pid=$$.\n" % FIND_CLI)
        pid = int(expect(terminal, rb"/\.bin/raftos\s+pid=(\d+)\.")[1])
    assert shell(owner, session, "cat /proc/self/cgroup") == Path(f"/proc/{pid}/cgroup").read_text()
    assert owner.sessions.run(session, ["tail", "/dev/zero"]).exit_code == 137
    background = psutil.Process(int(shell(owner, session, "setsid sleep 300 >&- 2>&- & echo $!")))
    assert shell(owner, session, f"kill -0 {background.pid}") == ""
    owner.sessions.close(session)
    wait_until("the background process is gone", lambda: not background.is_running())
    with pytest.raises(Conflict):
        owner.sessions.run(session, ["true"])


def test_stalled_reader_blocks_the_command_and_loses_nothing(owner, session, variables):
    script = "echo $$; head -c 30000000 /dev/zero; touch finished; exec sleep 300"
    argv = [RAFTOS, "session", "exec", session, "--", "sh", "-c", script]
    with subprocess.Popen(argv, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        try:
            command = psutil.Process(int(process.stdout.readline()))
            time.sleep(35)  # Longer than a node keeps an unused stream.
            shell(owner, session, "test ! -e finished")
            assert process.stdout.read(30_000_000) == bytes(30_000_000)
        finally:
            process.terminate()
    wait_until("the command stops with its client", lambda: not command.is_running(), 15)


def test_cp_copies_files_and_trees_in_both_directions(owner, session, local, tree, tmp_path):
    local(RAFTOS, "session", "cp", "tree", f"{session}:-copy")
    local(RAFTOS, "session", "cp", f"{session}:~/-copy", "back")
    assert listing(tmp_path / "back") == listing(tree)

    # An existing directory receives the source under its name, and keeps its other files.
    for name in ("old", "new"):
        (tree / name).write_text(name)
        owner.sessions.upload(session, tree, "")
        owner.sessions.download(session, "tree", tmp_path / "back")
        (tree / name).unlink()
    assert listing(tmp_path / "back/tree").keys() == {*listing(tree), Path("old"), Path("new")}

    (tree / "data").chmod(0o400)
    owner.sessions.upload(session, f"{tree}/.", "")
    assert shell(owner, session, "stat -c %a . data").split() == ["700", "400"]

    owner.sessions.upload(session, tree / "run", "tree/data")
    owner.sessions.download(session, "tree/data", tmp_path / "back/data")
    assert listing(tmp_path / "back")[Path("data")] == (stat.S_IFREG | 0o750, (b"#!/bin/sh\r\n", 10**9))


def test_cp_updates_a_read_only_directory(owner, session, tree):
    (tree / "-a b").chmod(0o555)
    owner.sessions.upload(session, tree, "")
    (tree / "-a b").chmod(0o755)
    (tree / "-a b/new").write_text("new")
    (tree / "-a b").chmod(0o555)
    owner.sessions.upload(session, tree, "")
    assert shell(owner, session, "stat -c %a 'tree/-a b'; cat 'tree/-a b/new'") == "555\nnew"


def test_failed_cp_changes_nothing(owner, session, local, tree, tmp_path):
    shell(owner, session, "mkdir bad; echo a >bad/a; mkfifo bad/z; echo a >file")
    os.mkfifo(tree / "z")
    before = listing(tmp_path), shell(owner, session, "find . | sort")
    for source, target, message in (
        ("tree", f"{session}:", b"tree/z"),
        ("missing", f"{session}:", b"missing"),
        ("tree/run", f"{session}:no/such", b"no"),
        ("tree/run", f"{session}:no/", b"no/"),
        ("tree/empty", f"{session}:file", b"file"),
        (f"{session}:bad", ".", b"bad/z"),
        (f"{session}:missing", ".", b"missing"),
        (f"{session}:file", "no/", b"no/"),
        ("tree", "other", b"ID:PATH"),
    ):
        done = local("sh", "-c", f"! {shlex.join([RAFTOS, 'session', 'cp', source, target])}")
        assert message in done.stderr
        assert b"Traceback" not in done.stderr
    wait_until(
        "nothing is left", lambda: (listing(tmp_path), shell(owner, session, "find . | sort")) == before
    )


def test_only_the_owners_login_can_exec_copy_or_connect(shared, owner, session, tmp_path):
    credential = shell(owner, session, "printf %s $RAFTOS_TOKEN")
    with client_of_token(shared, credential) as client:
        assert client.access.whoami().role == "viewer"
    capable = owner.sessions.open(needs={**SHARE, "cpu": 100}, access="user").id
    (tmp_path / "a").touch()
    requests = (
        lambda client: client.sessions.run(session, ["true"]),
        lambda client: client.sessions.upload(session, tmp_path / "a", "a"),
        lambda client: client.sessions.download(session, "a", tmp_path / "b"),
        lambda client: client.sessions.ssh(session).close(),
    )
    others = (
        new_token(shared, "owner"),
        new_token(shared, "boss", "admin"),
        owner.access.jwt().jwt,
        shell(owner, capable, "printf %s $RAFTOS_TOKEN"),
    )
    for request in requests:
        for other in others:
            with client_of_token(shared, other) as client, pytest.raises(Denied):
                request(client)
        request(owner)


def test_session_needs_a_readable_secret(admin, owner, session):
    admin.secrets.set("other", "x")
    for name, error in {"db/missing": NotFound, "other": Denied}.items():
        with pytest.raises(error):
            owner.sessions.open(needs=SHARE, secrets=[name])
    assert [each.id for each in owner.sessions.list()] == [session]


def test_thread_variables_follow_an_explicit_cpu(admin):
    def printed(**options):
        argv = ["sh", "-c", "echo $OMP_NUM_THREADS,$OPENBLAS_NUM_THREADS,$MKL_NUM_THREADS"]
        task = admin.tasks.submit(argv, **options).id
        return b"".join(piece.data for piece in admin.tasks.logs(task, follow=True)).strip()

    assert printed() == b",,"
    assert printed(needs={"cpu": 100}) == b"1,1,1"
    assert printed(needs={"cpu": 1100}, env={"MKL_NUM_THREADS": "5"}) == b"2,2,5"
    assert printed(needs={"cpu": 100}, env={"OMP_NUM_THREADS": "5"}) == b"5,,"


def test_ssh_reports_why_sshd_did_not_start(owner):
    session = owner.sessions.open(needs=SHARE).id
    shell(owner, session, 'mkdir "$(dirname "$RAFTOS_RESULT")/.sshd"')
    with owner.sessions.ssh(session) as stream, pytest.raises(RaftosError, match="No such file"):
        stream.read(timeout_s=30)
