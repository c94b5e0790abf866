"""The rows in which a credential ends. Each runs the commands of its section in the manual."""

import json
import re
import subprocess
import time

import psutil

from raftos import Client
from raftos.config import load_agent
from raftos.launcher.layout import logs_folder
from raftos.security import keys
from tests.cluster.crossing.client_work import S3Client
from tests.cluster.crossing.compute_work import SMALL, Training
from tests.cluster.crossing.old_credentials import OldCredentials
from tests.compat.releases import ROOT
from tests.waiting import wait_until

PASSWORD = "another long password"
OVERLAP_S = 15


def _follow(site, heading, **values):
    """Run a section's first example as the admin, with these words replaced. Return its stderr."""
    section = (ROOT / "docs/operations/access-control.md").read_text().partition(f"# {heading}\n")[2]
    script = re.sub(
        r"\w+", lambda word: values.get(word[0], word[0]), re.search("(?s)```sh\n(.*?)```", section)[1]
    )
    done = subprocess.run(
        ["bash", "-ec", script], env=site.environment("admin"), cwd=site.folder, capture_output=True,
        stdin=subprocess.DEVNULL, check=False, timeout=300, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stderr


def _use_token(site, row, who, token):
    """From now on, the commands and clients of `who` read their token from a file."""
    site.token_file(who).write_text(token)
    row.callback(site.token_file(who).unlink)
    return token


def _outside(row, name):
    """A file that tasks can write."""
    return row.work[Training].write(name, "")


def _written(file):
    wait_until(f"{file.name} is written", lambda: file.read_text().endswith("\n"), 120)
    return file.read_text().strip()


def _assert_not_recorded(site, *tokens):
    with site.client("admin") as admin:
        texts = [str(admin.access.audit(limit=1000))]
    texts += [site.dev.home(each).log_file.read_text() for each in site.dev.machines]
    assert not any(keys.read(token).secret in text for token in tokens for text in texts)


def use_personal_token(site, row):
    _use_token(site, row, "ann", site.run("ann", "token create --personal --role user").stdout.strip())


def rotated_token(site, row):
    """Rotates the token of all of ann's work, that of a program, and an agent's credential."""
    old = OldCredentials(site)
    tokens = [*_rotate_program(site, row, old)]
    attempts = row.long_attempts()
    tokens += _rotate_agent(site, row, old)
    personal = site.token_file("ann").read_text()
    old.add_token("ann's token", personal)
    rotation = f"token rotate {keys.read(personal).id} --personal --overlap {OVERLAP_S}s"
    new = site.run("ann", f"{rotation} --context {site.dev.record.cluster}").stdout.strip()
    site.token_file("ann").write_text(new)
    row.work[S3Client].client = row.enter_context(site.client("ann"))
    row.work[S3Client].connect()
    time.sleep(OVERLAP_S)
    old.assert_refused()
    assert row.long_attempts() == attempts, "running work was restarted"
    _assert_not_recorded(site, personal, new, *tokens)


def _rotate_program(site, row, old):
    token = _use_token(
        site, row, "shop", site.admin("token create --role user --name shop --policy personal")
    )
    old.add_token("the program's token", token)
    starts = _outside(row, "shop")
    script = f"echo start >>$RAFTOS_VOLUME_DATA/log; cat $RAFTOS_VOLUME_DATA/log >{starts}; exec sleep 999"
    service = f"service run shop--db {SMALL} --check none --volume data -- sh -c '{script}'"
    site.run("shop", service)
    row.callback(site.admin, "service rm shop--db")
    with site.client("shop") as program:
        program.secrets.set("shop/key", "value")
        task = program.tasks.submit(["true"], cpu=0.1, key="once").id
        program.tasks.wait(task, timeout_s=120)
        _written(starts)
        _follow(site, "Rotate a token", ID=keys.read(token).id, **{"1h": "0"})
        assert program.tasks.submit(["true"], cpu=0.1, key="once").id == task
        program.secrets.get("shop/key")
    site.run("shop", "service rm shop--db")
    site.run("shop", service)
    wait_until("the new instance has the volume", lambda: starts.read_text().count("start") == 2, 120)
    return token, site.token_file("shop").read_text().strip()


def _rotate_agent(site, row, old):
    name = row.training_node()
    [config] = [site.dev.home(each).config_file for each in site.dev.machines if each.name == name]
    token = load_agent(config).token
    old.add_bearer("the agent's credential", token)
    new = site.admin(f"token rotate {keys.read(token).id} --overlap 3s")
    site.token_file(name).write_text(new)
    wait_until("the agent has saved it", lambda: load_agent(config).token == new, 60)
    assert site.admin(f"exec {name} -- echo reached").endswith("reached")
    return token, new


def expired_token(site, row):
    """With `--access user`, the launcher shares the program's credential."""
    token = _use_token(
        site, row, "ci", site.admin("token create --role user --name ci --policy personal --ttl 1h")
    )
    old = OldCredentials(site)
    old.add_token("the token", token)
    gate = _outside(row, "expired")
    row.callback(gate.write_text, "\n")
    reports = {access: _outside(row, access) for access in ("none", "viewer", "user")}
    jobs = []
    for access, report in reports.items():
        (site.folder / "ci.sh").write_text(
            f"echo $RAFTOS_TOKEN >{report}; until [ -s {gate} ]; do sleep 1; done\n"
            "echo built | tee $RAFTOS_OUTPUT/result\n"
        )
        submitted = site.run("ci", f"run ci.sh {SMALL} --access {access} --keep-logs -d -o json")
        jobs.append(json.loads(submitted.stdout)["id"])
    credentials = {access: _written(report) for access, report in reports.items()}
    old.add_bearer("the task's credential", credentials["viewer"])
    shared = OldCredentials(site)
    shared.add_bearer("the launcher's credential", credentials["user"])
    with site.client("admin") as admin:
        # The expiry is set only now, so that a slow host cannot reach it before the jobs run.
        admin.access.rotate_token(keys.read(token).id, overlap_s=2, ttl_s=2)
        wait_until("it has expired", lambda: all(each.name != "ci" for each in admin.access.tokens()), 120)
        old.assert_refused()
        site.token_file("ci").write_text(credentials["user"])
        for line in ("kv put ci/key value", "fs put ci.sh /home/ci/file", "task submit -- true"):
            assert site.run("ci", line, check=False).returncode == 6
        gate.write_text("\n")
        for job in jobs:
            assert admin.tasks.wait(job, timeout_s=120).state == "succeeded"
            assert site.admin(f"fs cat /.jobs/ci/runs/{job}/**/result") == "built"
            assert any(each.name.endswith(".last") for each in admin.files.ls(logs_folder("ci", job, 1)))
    shared.assert_refused()


def removed_admin(site, row):
    site.admin("user put eve --role admin", f"{PASSWORD}\n")
    old = OldCredentials(site)
    old.add_password("eve", PASSWORD)
    tokens = {"login": row.client.access.login("eve", PASSWORD).token}
    with Client(site.dev.endpoints, token=tokens["login"], timeout_s=60) as eve:
        tokens["personal token"] = eve.access.create_personal_token("admin").token
        tokens["laptop"] = eve.access.create_token("admin", name="laptop").token
        needed = eve.access.create_token("user", policies=["unrestricted"], name="needed")
        old.add_token("needed token", needed.token)
        for role in ("member", "agent"):
            policies = ["unrestricted"] if role in {"viewer", "user"} else None
            old.add_bearer(f"{role} token", eve.access.create_token(role, policies=policies).token)
    with Client(site.dev.endpoints, token=tokens["laptop"], timeout_s=60) as laptop:
        tokens["laptop's token"] = laptop.access.create_token("admin", name="hidden").token
    for name, token in tokens.items():
        old.add_token(name, token)
    pids = [_start_stubborn_task(site, row, old, name, tokens[name]) for name in ("login", "laptop")]

    report = _follow(site, "Remove a user", ID=needed.id, purge="purge --yes")
    assert f"{needed.id} (needed, user)" in report
    old.assert_refused()
    wait_until("her tasks are killed", lambda: not any(map(psutil.pid_exists, pids)), 60)
    row.callback(site.token_file("shop").unlink)
    assert site.run("shop", "whoami").stdout.startswith("needed")
    _assert_not_recorded(site, *tokens.values())


def _start_stubborn_task(site, row, old, name, token):
    report = _outside(row, name)
    script = f"trap '' TERM; echo $$ $RAFTOS_TOKEN >{report}; exec sleep 900"
    with Client(site.dev.endpoints, token=token, timeout_s=60) as client:
        client.tasks.submit(["sh", "-c", script], cpu=0.1, access="user", stop_timeout_s="1d")
    pid, credential = _written(report).split()
    old.add_bearer(f"task of {name}", credential)
    return int(pid)
