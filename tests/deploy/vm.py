"""Boots Debian's kernel and this host's systemd in QEMU, with cgroup v2 and no network device.

The guest's root is a tmpfs. It mounts the host's `/usr`, the repository and the installed Python packages
read-only. The kernel, BusyBox and crun are unpacked, never installed, so the host's setup is not changed.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
import sysconfig
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests import daemon_logs
from tests.deploy.tools import locked, output, program

ROOT = Path(__file__).parents[2]
CACHE = ROOT / ".tox" / "qemu"
MODULES = ("drivers/virtio", "net/9p", "fs/9p", "fs/netfs", "fs/fscache", "fs/overlayfs", "fs/fuse")
DISK_MODULES = ("virtio_blk", "crc32c_generic", "crc16", "mbcache", "jbd2", "ext4")
IMAGE_PACKAGES = ("base-files", "coreutils", "dash", "libc6", "passwd")
"""A part of Debian that is small enough to unpack in an emulator. `passwd` has setuid programs."""
PYTHON = "/usr/bin/python3"

INIT = f"""#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
depmod
modprobe -a virtio_pci 9pnet_virtio 9p overlay fuse {" ".join(DISK_MODULES)}
mkdir /new
mount -t tmpfs -o mode=755 root /new
cd /new
mkdir -p dev proc sys run var etc/systemd/system etc/containers opt/raftos/bin
mount -t devtmpfs dev dev
[ ! -e dev/vda ] || mount -t ext4 dev/vda var
mkdir -p var/lib
mkdir -p -m 1777 tmp var/tmp
for name in usr source packages unpacked; do
    mkdir $name
    mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 $name $name
done
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
mount -t tmpfs -o mode=755 local usr/local
mkdir usr/local/bin
cp /crun usr/local/bin/
echo '{{"default": [{{"type": "insecureAcceptAnything"}}]}}' >etc/containers/policy.json
cp usr/share/base-passwd/passwd.master etc/passwd
cp usr/share/base-passwd/group.master etc/group
echo 127.0.0.1 localhost vm >etc/hosts
echo vm >etc/hostname
touch etc/machine-id
ln -s ../proc/self/mounts etc/mtab
cp /test.service etc/systemd/system/
chroot . {PYTHON} -m venv --without-pip /opt/raftos
cp /raftos opt/raftos/bin/
cp /raftos.pth opt/raftos/lib/python*/site-packages/
exec switch_root . /lib/systemd/systemd --unit=test.service
"""
RAFTOS = """#!/opt/raftos/bin/python
from raftos_cli.entry import main
raise SystemExit(main())
"""
CRUN = """#!/bin/sh
LD_LIBRARY_PATH=/unpacked/usr/lib/x86_64-linux-gnu exec /unpacked/usr/bin/crun "$@"
"""
UNIT = """[Unit]
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate

[Service]
ExecStart=/opt/raftos/bin/python -u -m {module}
ExecStopPost=journalctl --no-pager --unit=raftos*
StandardOutput=tty
"""


def run_modules(
    modules: Sequence[str], folder: Path, timeout_s: float, disk: Path | None = None
) -> list[str]:
    """Run each `MODULE [ARGUMENT]` as root in its own guest, concurrently, and return their consoles.

    A guest exits when it powers off or reboots. `disk` is an ext4 image for a single guest's `/var`.
    """
    qemu = program("qemu-system-x86_64", "qemu-system-x86")
    program("systemctl", "systemd")
    program("podman", "podman")
    _download()
    # A guest cannot write bytecode, and would compile each module again in every process.
    output(PYTHON, "-m", "compileall", "-q", ROOT / "raftos", ROOT / "cli")
    consoles = [folder / str(number) / "console" for number in range(len(modules))]
    deadline = time.monotonic() + timeout_s
    with ExitStack() as stack:
        guests = []
        for module, console in zip(modules, consoles, strict=True):
            command = [qemu, *_arguments(module, console)]
            command += ["-drive", f"file={disk},format=raw,if=virtio"] if disk else []
            # Linux shares CPU time between sessions, and every test daemon has its own.
            guest = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
            guests.append(stack.enter_context(guest))
            stack.callback(guest.kill)
        for guest in guests:
            with suppress(subprocess.TimeoutExpired):  # The console shows how far the guest got.
                assert guest.wait(max(0, deadline - time.monotonic())) == 0
    texts = [console.read_text(errors="replace") for console in consoles]
    for console, text in zip(consoles, texts, strict=True):
        daemon_logs.read_text(console, text)
    return texts


def _arguments(module: str, console: Path) -> list[str | Path]:
    [kernel] = CACHE.glob("boot/vmlinuz-*")
    arguments = [
        "-accel", "tcg", "-m", "2048", "-nic", "none", "-display", "none", "-no-reboot",
        # The guest's clock counts instructions, so a busy host causes no timeouts in the guest.
        "-icount", "shift=0",
        "-serial", f"file:{console}", "-kernel", kernel, "-initrd", _build_initrd(module, console.parent),
        "-append", "console=ttyS0 quiet panic=-1 mitigations=off systemd.show_status=0",
    ]  # fmt: skip
    shares = {"usr": "/usr", "source": ROOT, "packages": sysconfig.get_path("purelib"), "unpacked": CACHE}
    for tag, path in shares.items():
        options = "security_model=none,readonly=on,multidevs=remap"
        arguments += ["-virtfs", f"local,path={path},mount_tag={tag},{options}"]
    return arguments


def _download() -> None:
    with locked(CACHE):
        if CACHE.exists():
            return
        staging = CACHE.with_suffix(".partial")
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(parents=True)
        [kernel] = re.findall(
            r"Depends: (linux-image-\S+)", output("apt-cache", "depends", "linux-image-amd64")
        )
        _unpack(staging, kernel, "busybox-static", "crun", "libyajl2")
        _build_image(staging / "image", staging / "debian.tar")
        staging.rename(CACHE)


def _unpack(directory: Path, *packages: str) -> None:
    subprocess.run(["apt-get", "download", *packages], cwd=directory, check=True, timeout=120)
    for package in list(directory.glob("*.deb")):
        output("dpkg-deb", "--extract", package, directory)
        package.unlink()


def _build_image(directory: Path, archive: Path) -> None:
    """Write an image in the format of `docker save`."""
    root, layer = directory / "root", directory / "layer.tar"
    root.mkdir(parents=True)
    _unpack(root, *IMAGE_PACKAGES)
    output(
        "tar", "-C", root, "--owner=0", "--group=0", "--exclude=share", "--exclude=gconv", "-cf", layer, "."
    )
    layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.read_bytes()).hexdigest()}"]}
    config = {"architecture": "amd64", "os": "linux", "config": {}, "rootfs": layers}
    manifest = {"Config": "config.json", "RepoTags": ["localhost/debian:test"], "Layers": [layer.name]}
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "manifest.json").write_text(json.dumps([manifest]))
    output("tar", "-C", directory, "-cf", archive, "manifest.json", "config.json", layer.name)
    shutil.rmtree(directory)


def _build_initrd(module: str, folder: Path) -> Path:
    tree, initrd, busybox = folder / "tree", folder / "initrd", CACHE / "bin" / "busybox"
    [modules] = CACHE.glob("lib/modules/*/kernel")
    for name in MODULES:
        shutil.copytree(modules / name, tree / modules.relative_to(CACHE) / name)
    for name in DISK_MODULES:
        for file in modules.rglob(f"{name}.ko*"):
            shutil.copy(file, tree / modules.relative_to(CACHE))
    (tree / "bin").mkdir()
    shutil.copy(busybox, tree / "bin")
    for name, text, mode in (
        ("init", INIT, 0o755),
        ("raftos", RAFTOS, 0o755),
        ("crun", CRUN, 0o755),
        ("raftos.pth", "/source\n/source/cli\n/packages\n", 0o644),
        ("test.service", UNIT.format(module=module), 0o644),
    ):
        (tree / name).write_text(text)
        (tree / name).chmod(mode)
    names = "".join(f"{path.relative_to(tree)}\n" for path in sorted(tree.rglob("*")))
    subprocess.run(
        [busybox, "cpio", "-o", "-H", "newc", "-F", initrd], input=names, text=True, cwd=tree, check=True
    )
    return initrd
