"""Three containers with systemd that follow the manual's installation recipe."""

import json
import shutil
import subprocess
import tomllib
from contextlib import closing, contextmanager

from tests.deploy.containers import ROOT, Engine
from tests.deploy.recipe import on_terminal, recipe_blocks

HOSTS = {f"db{number}": f"10.89.77.1{number}" for number in (1, 2, 3)}
BLOCKS = recipe_blocks("install.md", "Three hosts with systemd")
BUILD_TOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
# The hosts reach no package index. So the first step runs while their image is built, which also stores
# what the upgrade would download.
DOCKERFILE = f"""
FROM localhost/base
RUN apt-get update && apt-get install --yes --no-install-recommends systemd dbus openssh-server
RUN useradd --create-home ann && ssh-keygen -t ed25519 -N '' -f ~/.ssh/id_ed25519
RUN cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys && echo StrictHostKeyChecking=no > ~/.ssh/config
RUN systemctl mask apt-daily.timer apt-daily-upgrade.timer systemd-sysctl systemd-binfmt
ADD files.tar /root/raftos/
WORKDIR /root/raftos
RUN INSTALL
RUN {json.dumps(["/opt/raftos/bin/pip", "download", "--dest=/wheels", *BUILD_TOOLS])}
RUN printf '[global]\\nno-index = true\\nfind-links = /wheels\\n' > /etc/pip.conf && : > /etc/machine-id
CMD ["/lib/systemd/systemd"]
"""


@contextmanager
def three_hosts(folder, kept, archive, install):
    """Hosts that have unpacked `archive` in root's working directory, and run `install` there."""
    with closing(Engine(folder, kept)) as engine:
        (context := folder / "context").mkdir()
        shutil.copy(archive, context / "files.tar")
        (context / "Dockerfile").write_text(
            DOCKERFILE.replace("INSTALL", json.dumps(["bash", "-ec", install]))
        )
        engine.import_base()
        engine.build_file(context / "Dockerfile", context, "host")
        engine.podman("network", "create", "--internal", "--disable-dns", "--subnet=10.89.77.0/24", "lab")
        options = ["--detach", "--network=lab", "--dns=none", "--systemd=always", "--cap-add=SYS_ADMIN"]
        options += [f"--add-host={name}:{address}" for name, address in HOSTS.items()]
        for name, address in HOSTS.items():
            engine.podman("run", *options, f"--name={name}", f"--hostname={name}", f"--ip={address}", "host")
            engine.wait("exec", name, "systemctl", "is-active", "ssh", limit_s=60)
        yield engine
        for name in HOSTS:
            engine.read_logs("exec", name, "journalctl", "--output=cat", "--unit=raftos*")
            journal = "podman", "exec", name, "journalctl", "--lines=60", "--unit=raftos*"
            subprocess.run(journal, env=engine.environment, check=False)


def run_on(hosts, script, *names, user="root"):
    shell = ("bash", "-ec", script) if user == "root" else ("su", "-", user, "-c", script)
    commands = (("podman", "exec", "-it", name, *shell) for name in names or HOSTS)
    return "".join(on_terminal(command, env=hosts.environment) for command in commands)


def follow_to_result(hosts):
    """Follow the steps after the installation until the job prints its result. Returns root's variables."""
    secret, members, check, agents, defaults, user, job, result = BLOCKS[1:9]
    run_on(hosts, secret, "db1")
    run_on(hosts, members)
    run_on(hosts, check)
    variables = check.splitlines(keepends=True)[0]
    run_on(hosts, variables + agents)
    run_on(hosts, variables + defaults, "db2")
    run_on(hosts, variables + user, "db3")
    assert result in run_on(hosts, f"set -e\n{job}", "db2", user="ann")
    return variables
