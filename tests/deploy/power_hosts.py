"""Hosts that can lose power: each has its own disk, network, process ids, host name and boot id.

A cut shuts the disk's filesystem down without a flush, which drops whatever was not synced. Scripts stand in
for systemd, SSH and apt, and `sync` covers only the host's own disk. Members run as root.
"""

import os
import subprocess
import sys
import uuid
from contextlib import ExitStack, contextmanager

import psutil

from tests.deploy.recipe import on_terminal
from tests.deploy.tools import output, program
from tests.network.namespaces import Switch
from tests.waiting import wait_until

BOOT = """
mount -o loop "$OWN/image" "$OWN/disk"
cd "$OWN/disk"
for each in etc opt; do
    mkdir -p $each $each.work
    mount -t overlay -o "lowerdir=/$each,upperdir=$PWD/$each,workdir=$PWD/$each.work" overlay /$each
done
for each in var/lib var/log var/tmp usr/local/bin mnt srv; do mkdir -p $each; mount --bind $each /$each; done
umount --recursive /sys/fs/cgroup  # Otherwise the cgroups of tasks would outlast a cut.
chmod 1777 /var/tmp
touch /usr/local/bin/uv
mount --bind "$LAB/uv/bin/uv" /usr/local/bin/uv
mount --bind "$LAB/hosts" /etc/hosts
mount --bind "$OWN/boot_id" /proc/sys/kernel/random/boot_id
hostname "${OWN##*/}"
for unit in $(ls /etc/systemd/system/multi-user.target.wants | grep ^raftos); do
    systemctl start "${unit%.service}"
done
touch "$OWN/booted"
while :; do sleep 1000 & wait; done
"""
SYSTEMCTL = """
trap '' HUP  # The terminal may close before a daemon has left it.
verb=$1 wants=/etc/systemd/system/multi-user.target.wants; shift
for unit; do
    file=/etc/systemd/system/$unit.service pid=$OWN/$unit.pid
    case $verb:$unit in
        *:--now) continue ;;
        enable:*) mkdir -p $wants; ln -sf $file $wants ;;
        stop:*|restart:*)
            daemon=$(cat $pid); rm $pid; kill $daemon
            while kill -0 $daemon 2>/dev/null; do sleep 0.1; done ;;
    esac
    [ $verb = stop ] || env -i PATH=$PATH setsid sh -ac '
        eval "$(sed -n "s/^Environment=//p; s/^EnvironmentFile=/. /p" $0)"
        mkdir -p -m 700 $RAFTOS_HOME; cd /
        while $(sed -n s/^ExecStart=//p $0) & echo $! >$1; wait; [ "$(cat $1)" = $! ]; do sleep 1; done
    ' $file $pid </dev/null >>$OWN/$unit.log 2>&1 &
done
"""
STAND_INS = {
    "systemctl": SYSTEMCTL,
    "journalctl": 'cat "$OWN/$2.log"',
    "apt-get": ":",
    "sync": "exec /bin/sync -f /var/lib",
    "ssh": 'echo "$2" >>"$LAB/$1/remote"',
    "scp": 'cp -p "$2" "$LAB/secret"; ssh "${3%%:*}" "cp -p $LAB/secret ${3#*:}"',
}


class Host:
    def __init__(self, lab, name, namespace, source):
        self.name, self.folder, self._namespace, self._source = name, lab / name, namespace, source
        self._environment = {
            "PATH": f"{lab}/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/srv",
            "TERM": "dumb",
            "LAB": str(lab),
            "OWN": str(self.folder),
        }
        self._unshare = None

    def format(self, filesystem):
        (self.folder / "disk").mkdir(parents=True)
        with (self.folder / "image").open("wb") as image:
            image.truncate(4 << 30)
        package = {"ext4": "e2fsprogs", "xfs": "xfsprogs"}[filesystem]
        output(program(f"mkfs.{filesystem}", package), "-q", self.folder / "image")

    def boot(self):
        (self.folder / "boot_id").write_text(f"{uuid.uuid4()}\n")
        (self.folder / "booted").unlink(missing_ok=True)
        unshare = "unshare", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"
        command = "nsenter", f"--net=/run/netns/{self._namespace}", *unshare, "sh", "-ec", BOOT
        self._unshare = subprocess.Popen(command, env=self._environment, stdin=subprocess.DEVNULL)
        wait_until(f"{self.name} boots", (self.folder / "booted").exists, 60)

    def run(self, script):
        """Run a script as root in the source tree, and return what the terminal showed."""
        [init] = psutil.Process(self._unshare.pid).children()
        enter = "nsenter", f"--target={init.pid}", "--mount", "--uts", "--net", "--pid"
        script = f"cd {self._source}\n{script}"
        return on_terminal(
            (*enter, "timeout", "--foreground", "240", "bash", "-ec", script), env=self._environment
        )

    def fail_disk(self):
        # Another program's fsync stores the names of new files, but not their contents.
        self.run(
            "findmnt -no SOURCE -T /var/lib | grep -q ^/dev/loop; "  # Never shut down a real disk.
            "dd if=/dev/zero of=/var/log/other count=1 conv=fsync status=none; xfs_io -xc shutdown /var/lib"
        )

    def turn_off(self):
        if self._unshare is not None:
            self._unshare.kill()
            self._unshare.wait()
            self._unshare = None
            wait_until("its disk is free", lambda: not output("losetup", "-j", self.folder / "image"), 60)


def cut_power(*hosts):
    """Cut the power of these hosts together, and boot them again."""
    log_sizes = {log: log.stat().st_size for host in hosts for log in host.folder.glob("*.log")}
    for host in hosts:
        host.fail_disk()
    for host in hosts:
        host.turn_off()
    # Unlike in a real cut, the daemons briefly outlive their disks, and log the errors.
    for log, size_bytes in log_sizes.items():
        os.truncate(log, size_bytes)
    for host in hosts:
        host.boot()


@contextmanager
def lab(folder, names, filesystem, source):
    """Yield the network and its running hosts."""
    program("xfs_io", "xfsprogs")
    output(sys.executable, "-m", "pip", "install", "--target", folder / "uv", "uv")
    (folder / "bin").mkdir()
    for name, script in STAND_INS.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / "bin" / name).chmod(0o755)
    with Switch(names) as switch, ExitStack() as stack:
        lines = ["127.0.0.1 localhost", *(f"{switch.address(name)} {name}" for name in names)]
        (folder / "hosts").write_text("\n".join(lines) + "\n")
        hosts = [Host(folder, name, switch.namespace(name), source) for name in names]
        for host in hosts:
            host.format(filesystem)
            stack.callback(os.unlink, host.folder / "image")
            stack.callback(host.turn_off)
            host.boot()
            host.run("sync")
        try:
            yield switch, hosts
        finally:
            for log in folder.glob("*/*.log"):
                print(log, log.read_text(errors="replace")[-2_000:], sep="\n")
