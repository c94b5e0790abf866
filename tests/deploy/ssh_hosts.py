"""Debian containers with systemd that a controller manages over SSH. They reach no package index.

All state is in one folder, so the hosts can outlive a process:

    python -m tests.deploy.ssh_hosts FOLDER prepare          build the image, and create the network
    python -m tests.deploy.ssh_hosts FOLDER install db1 w1   any other method of `Hosts`, with its arguments
    ssh -F FOLDER/ssh_config db1
    python -m tests.deploy.ssh_hosts FOLDER close
"""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.deploy.containers import LAST_RELEASE, RELEASES, ROOT, SOURCES, Engine
from tests.deploy.recipe import recipe_blocks
from tests.deploy.tools import output

NAMES = ("db1", "db2", "db3", "db4", "w1", "w2", "w3")
SUDO_USER = "deploy"
BACKUPS = "/mnt/backup"
"""A share that all hosts mount, and that survives their reinstallation."""
BOOT_TIME = "systemctl show -P UserspaceTimestampMonotonic"
"""Changes when a container reboots, unlike the kernel's boot id."""
COMMAND_TIMEOUT_S = 600

HOST_IMAGE = f"""
FROM localhost/base
RUN apt-get update && apt-get install --yes --no-install-recommends -o DPkg::Options::=--force-unsafe-io \
    systemd systemd-sysv dbus openssh-server sudo python3-apt python3-venv ca-certificates libnss-wrapper
RUN systemctl mask apt-daily.timer apt-daily-upgrade.timer systemd-sysctl systemd-binfmt getty.target
RUN useradd --create-home {SUDO_USER} && echo '{SUDO_USER} ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/deploy
COPY --chmod=644 key.pub /etc/ssh/authorized_keys
COPY --chmod=600 key /root/.ssh/id_ed25519
RUN echo AuthorizedKeysFile /etc/ssh/authorized_keys > /etc/ssh/sshd_config.d/keys.conf
RUN echo StrictHostKeyChecking=no > /root/.ssh/config && : > /etc/machine-id
CMD ["/lib/systemd/systemd"]
"""
# The recipe's first step needs a package index, so it runs while an image is built.
RELEASE_IMAGE = """
FROM localhost/host
COPY . /root/raftos/
RUN cd /root/raftos && bash -e install.sh && : > /etc/machine-id
"""
SSH_DEFAULTS = """
Host *
    User root
    IdentityFile {key}
    IdentitiesOnly yes
    IdentityAgent none
    BatchMode yes
    ConnectTimeout 10
    ServerAliveInterval 5
    KexAlgorithms curve25519-sha256
    StrictHostKeyChecking no
    UserKnownHostsFile /dev/null
    LogLevel ERROR
"""


class Hosts:
    """The hosts whose containers, images and keys are in `folder`. `cache` holds the base image."""

    def __init__(self, folder, cache):
        self.folder = folder
        self.ssh_config = folder / "ssh_config"
        self.wheels = folder / "wheels"
        self.backups = folder / "backups"
        self._release = folder / "release"
        self._engine = Engine(folder, cache)
        self._subnet = _subnet_of(folder)
        self.addresses = {name: f"{self._subnet}.{number}" for number, name in enumerate(NAMES, start=11)}

    def prepare(self):
        """Create the SSH key, the image of an empty host, and the network."""
        context = self.folder / "context"
        context.mkdir()
        self.backups.mkdir()
        self.backups.chmod(0o777)
        output("ssh-keygen", "-t", "ed25519", "-N", "", "-f", context / "key")
        aliases = "".join(
            f"Host {name}\n    HostName {address}\n" for name, address in self.addresses.items()
        )
        self.ssh_config.write_text(aliases + SSH_DEFAULTS.format(key=context / "key"))
        names = "".join(f"{address} {name}\n" for name, address in self.addresses.items())
        (self.folder / "hosts").write_text(names + Path("/etc/hosts").read_text())
        self._engine.import_base()
        self._build(HOST_IMAGE, context, "host")
        self._engine.podman(
            "network", "create", "--internal", "--disable-dns", f"--subnet={self._subnet}.0/24", "lab"
        )
        self._connect_controller()

    def _connect_controller(self):
        """Give the bridge fixed addresses. It exists only while a container uses it, so one always does."""
        podman = self._engine.podman
        podman("run", "--detach", "--name=bridge", "--network=lab", "--dns=none", "host", "sleep", "infinity")
        bridge = podman("network", "inspect", "--format={{.NetworkInterface}}", "lab").strip()
        output("ip", "link", "set", bridge, "address", "02:00:00:00:00:01")
        output("ip", "address", "replace", f"{self._subnet}.1/24", "dev", bridge)

    def _build(self, dockerfile, context, image):
        (context / "Dockerfile").write_text(dockerfile)
        self._engine.build_file(context / "Dockerfile", context, image)

    def build_wheels(self):
        """Fill `wheels` with this tree and its pinned dependencies, for the hosts' Python."""
        self.wheels.mkdir(exist_ok=True)
        source = self.folder / "source.tar"
        output("tar", "-C", ROOT, "-cf", source, "--exclude=__pycache__", *SOURCES, "deploy")
        script = """
            cd /srv && tar -xf /source.tar && python3 -m venv /builder
            /builder/bin/pip wheel --quiet --use-pep517 -w /wheels -c deploy/ansible/constraints.txt '.[all]'
        """
        volumes = (f"--volume={source}:/source.tar:ro", f"--volume={self.wheels}:/wheels")
        builder = self._engine.run("buildah", "from", "localhost/host").strip()
        self._engine.run(
            "buildah", "run", *self._engine.build_options(), *volumes, builder, "sh", "-ec", script
        )

    def build_release(self, version=LAST_RELEASE):
        """Build the image of a host that has done step 1 of a release's recipe."""
        archive = self.folder / "release.tar"
        paths = (*SOURCES, "deploy/systemd", "docs/operations/install.md")
        output("git", "-C", ROOT, "archive", f"--output={archive}", RELEASES[version], *paths)
        shutil.rmtree(self._release, ignore_errors=True)
        self._release.mkdir()
        output("tar", "-C", self._release, "-xf", archive)
        (self._release / "install.sh").write_text(self._recipe()[0])
        self._build(RELEASE_IMAGE, self._release, "release")

    def _recipe(self):
        return recipe_blocks("install.md", "Three hosts with systemd", self._release)

    def follow_recipe(self, *agents):
        """Install the built release by its own manual: members on db1 to db3, and agents on these hosts."""
        members = NAMES[:3]
        secret, start_member, check, add_agent, defaults = self._recipe()[1:6]
        variables = check.splitlines(keepends=True)[0]
        create_token, start_agent = add_agent.split("\n", 1)
        self.install(*dict.fromkeys((*members, *agents)), image="release")
        self.run("db1", secret)
        for name in members:
            self.run(name, start_member)
        self.run("db1", check)
        for name in agents:
            self.run(name if name in members else "db1", variables + create_token)
            if name not in members:
                self.run("db1", f"scp -p /etc/raftos/agent-token {name}:/etc/raftos/")
            self.run(name, start_agent)
        self.run("db1", variables + defaults)

    def install(self, *names, image="host"):
        """Boot these hosts with a new operating system. An existing host loses all its files."""
        self.discard(*names)
        options = ["--network=lab", "--dns=none", "--systemd=always", "--cap-add=SYS_ADMIN,SYS_PTRACE"]
        options += ["--restart=always", f"--volume={self.backups}:{BACKUPS}"]
        options += [f"--add-host={name}:{address}" for name, address in self.addresses.items()]
        for name in names:
            # A fixed MAC address keeps the other hosts' ARP entries valid.
            addresses = (
                f"--ip={self.addresses[name]}",
                f"--mac-address=02:00:00:00:01:{NAMES.index(name):02x}",
            )
            self._engine.podman("create", *options, *addresses, f"--name={name}", f"--hostname={name}", image)
        self.power_on(*names)

    def power_on(self, *names):
        self._engine.podman("start", *names)
        for name in names:
            self._engine.wait("exec", name, "systemctl", "is-active", "multi-user.target")

    def power_off(self, *names):
        self._engine.podman("stop", "--time=0", *names)

    def discard(self, *names):
        """Delete these hosts, if they exist. Their daemons' logs are checked like those of any test."""
        for name in names:
            self._engine.read_logs("exec", name, "journalctl", "--output=cat", "--unit=raftos*")
        self._engine.podman("rm", "--force", "--ignore", "--time=0", *names)

    def run(self, name, script, user="root"):
        """Run a script over SSH, and return its output. Every command must succeed."""
        command = ("ssh", "-F", self.ssh_config, f"{user}@{name}", f"set -e\n{script}")
        done = subprocess.run(
            command, input="", capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
        assert done.returncode == 0, f"{name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def on_controller(self, *command):
        """Wrap a command so that it resolves the hosts' names, in a mount namespace of its own."""
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        return ("unshare", "--mount", "sh", "-c", script, str(self.folder / "hosts"), *map(str, command))

    def close(self):
        self.discard(*NAMES)
        self._engine.close()


def _subnet_of(folder):
    """Return the first three bytes of the hosts' addresses. A new folder gets an unused subnet."""
    file = folder / "subnet"
    if not file.exists():
        routes = output("ip", "route")
        candidates = (f"10.89.{number}" for number in range(78, 256))
        file.write_text(next(subnet for subnet in candidates if f"{subnet}." not in routes))
    return file.read_text()


if __name__ == "__main__":
    folder = Path(sys.argv[1]).resolve()
    cache = folder / "kept"
    cache.mkdir(parents=True, exist_ok=True)
    getattr(Hosts(folder, cache), sys.argv[2])(*sys.argv[3:])
