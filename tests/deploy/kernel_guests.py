"""Hosts with their own kernels: User-Mode Linux guests that run systemd, on a private switch.

A guest's disk is a file, and its page cache is in its own memory. Killing its processes is thus a power cut,
which loses whatever the guest has not written to its disk. Its journal is copied to its console, a file
outside the guest, so a cut erases no line of it.
"""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from tests import daemon_logs
from tests.deploy.kernel_root import make_root
from tests.deploy.tools import output, program
from tests.network.namespaces import Switch, inside
from tests.waiting import wait_until

ADDRESSES = {"db1": "10.77.0.11", "db2": "10.77.0.12", "db3": "10.77.0.13"}
FILESYSTEMS = {"db1": "ext4", "db2": "btrfs", "db3": "btrfs"}
DISK_BYTES = 8 << 30
LIMIT_S = 600
"""For any one step. Guests start processes many times more slowly than their host, which may be busy."""
NETWORK_UNIT = """
[Unit]
Before=network.target
Wants=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip -batch /etc/lan
[Install]
WantedBy=multi-user.target
"""
FILES = {
    "etc/machine-id": "",
    "etc/resolv.conf": "",
    "etc/ssh/sshd_config": "UsePAM no\nKexAlgorithms curve25519-sha256\nSubsystem sftp internal-sftp\n",
    "etc/systemd/journald.conf": "[Journal]\nForwardToConsole=yes\n",
    "etc/systemd/system/lan.service": NETWORK_UNIT,
    "root/.ssh/config": "StrictHostKeyChecking no\n",
}
UNUSED_UNITS = (
    "dev-mqueue.mount", "e2scrub_reap", "getty.target", "modprobe@", "systemd-journal-flush",
    "systemd-modules-load", "systemd-remount-fs", "systemd-sysusers", "systemd-update-utmp",
    "systemd-update-utmp-runlevel", "timers.target",
)  # fmt: skip
"""Each would add seconds to every boot."""
SSH_OPTIONS = (
    "-oBatchMode=yes",
    "-oIdentityAgent=none",
    "-oLogLevel=error",
    "-oServerAliveInterval=60",
    "-oStrictHostKeyChecking=no",
    "-oUserKnownHostsFile=/dev/null",
)
# The end of a process namespace ends all of a guest's processes, even if pytest is killed.
CONFINED = ("setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child")
INIT = ("sh", "-c", 'mount -t tmpfs memory /dev/shm && TMPDIR=/dev/shm "$@" 2>&1 | cat', "init")
"""A guest's memory is a file, too large for a container's /dev/shm. Its console is polled, so is a pipe."""


class Guest:
    def __init__(self, name, folder, scratch, namespace):
        self.name = name
        self.endpoint = f"https://{ADDRESSES[name]}:4001"
        self._console = folder / f"{name}.console"
        self._scratch = scratch
        self._disk = scratch / f"{name}.disk"
        self._namespace = namespace
        self._tap = f"tap-{name}"
        self._process = None
        self._boot_offset = 0

    def create(self, root):
        """Make the guest's disk from the directory `root`, and connect it to the switch."""
        # Debian's installer gives the host's own name a loopback address too.
        names = [("localhost", "127.0.0.1"), (self.name, "127.0.1.1"), *ADDRESSES.items()]
        (root / "etc/hosts").write_text("".join(f"{address} {name}\n" for name, address in names))
        (root / "etc/hostname").write_text(f"{self.name}\n")
        (root / "etc/lan").write_text(f"address add {ADDRESSES[self.name]}/24 dev eth0\nlink set eth0 up\n")
        with self._disk.open("wb") as disk:
            disk.truncate(DISK_BYTES)
        if FILESYSTEMS[self.name] == "ext4":
            output(program("mkfs.ext4", "e2fsprogs"), "-d", root, self._disk)
        else:
            output(program("mkfs.btrfs", "btrfs-progs"), "--rootdir", root, self._disk)
        self._ip("tuntap", "add", self._tap, "mode", "tap")
        self.plug_in()

    def plug_in(self):
        self._ip("link", "set", self._tap, "master", "bridge0", "up")

    def unplug(self):
        self._ip("link", "set", self._tap, "nomaster")

    def _ip(self, *arguments):
        output("ip", "-n", self._namespace, *arguments)

    def power_on(self):
        kernel = (
            "env", f"LD_PRELOAD={self._scratch}/xstate.so",
            "linux.uml", "mem=1024M", f"ubd0={self._disk.name}", "root=/dev/ubda", "rw", "uml_dir=.",
            f"eth0=tuntap,{self._tap},02:00:00:00:00:0{self.name[-1]}",
            "con=null", "con0=null,fd:1", "systemd.show_status=no",
        )  # fmt: skip
        with inside(self._namespace), self._console.open("ab") as console:
            self._boot_offset = console.tell()
            self._process = subprocess.Popen(
                (*CONFINED, *INIT, *kernel), cwd=self._scratch,
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True,
            )  # fmt: skip

    def cut_power(self):
        """Kill the guest, without waiting for its processes to exit."""
        if self._process.poll() is None:
            for init in psutil.Process(self._process.pid).children():
                with suppress(psutil.NoSuchProcess):
                    init.kill()

    def wait_until_off(self):
        self._process.wait(LIMIT_S)

    def wait_until_booted(self):
        self._wait_for_line(b"Server listening on 0.0.0.0 port 22")

    def begin_reboot(self):
        """Run `reboot`, and hold the guest at the point where its kernel restarts, until `power_on`."""
        self.run("systemd-run --on-active=2 --timer-property=AccuracySec=1 reboot")  # Lets ssh exit first.
        self._wait_for_line(b"reboot: Restarting system")
        self.cut_power()
        self.wait_until_off()

    def _wait_for_line(self, text):
        def has_printed():
            is_running = self._process.poll() is None
            is_found = text in self._console.read_bytes()[self._boot_offset :]
            assert is_found or is_running, f"the kernel of {self.name} has exited"
            return is_found

        wait_until(f"{self.name} prints {text}", has_printed, LIMIT_S, poll_s=0.2)

    def run(self, script):
        """Run a script as root, and return its output. Every command must succeed."""
        ssh = ("ssh", "-n", "-F", "none", "-i", self._scratch / "key", *SSH_OPTIONS)
        limited = ("timeout", "--foreground", str(LIMIT_S))
        return output(*limited, *ssh, f"root@{ADDRESSES[self.name]}", f"set -e\n{script}")

    def journal(self):
        """The messages of the kernel and of all units, from all boots."""
        return self._console.read_text(errors="replace")

    def close(self):
        if self._process is not None:
            self._process.kill()
            self.wait_until_off()
            daemon_logs.read_text(self._console, self.journal())
            print(f"the end of {self._console}:\n{self.journal()[-2_000:]}")


def run_on(guests, script):
    """Run a script on these guests concurrently, and return the outputs."""
    pool = ThreadPoolExecutor()
    try:
        return list(pool.map(lambda guest: guest.run(script), guests))
    finally:
        pool.shutdown(wait=False)  # After an interrupt, the guests must be stopped without delay.


def _configure(root, key):
    output(program("ssh-keygen", "openssh-client"), "-t", "ed25519", "-N", "", "-f", key)
    output("install", "-D", "-m", "600", key, root / "root/.ssh/id_ed25519")
    output("install", "-m", "600", f"{key}.pub", root / "root/.ssh/authorized_keys")
    for path, text in FILES.items():
        (root / path).write_text(text)
    (root / "var/lib/dbus/machine-id").unlink(missing_ok=True)  # systemd would give it to all guests.
    output("chroot", root, "/bin/systemctl", "enable", "lan")
    output("chroot", root, "/bin/systemctl", "mask", *UNUSED_UNITS)


@contextmanager
def running_guests(folder, kept, install):
    """Yield the booted guests. Meanwhile, this thread and those that it starts are on their network only."""
    program("linux.uml", "user-mode-linux")
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(TemporaryDirectory(dir=folder)))
        root = scratch / "root"
        shim = Path(__file__).with_name("kernel_xstate.c")
        output(program("gcc", "gcc"), "-shared", "-fPIC", "-Wl,-z,now", "-o", scratch / "xstate.so", shim)
        make_root(root, kept, install)
        _configure(root, scratch / "key")
        switch = stack.enter_context(Switch(["desk"]))
        guests = [Guest(name, folder, scratch, switch.namespace("switch")) for name in ADDRESSES]
        for guest in guests:
            stack.callback(guest.close)
            guest.create(root)
            guest.power_on()
        for guest in guests:
            guest.wait_until_booted()
        with inside(switch.namespace("desk")):
            yield guests
