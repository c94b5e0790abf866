"""Builds the files of a guest: Debian with systemd and sshd, the last release, and a clone of this version.

Guests reach no package index. So the recipe's first step runs in a chroot, which also stores what the upgrade
would download. The result is cached until that step or the dependencies change.
"""

import hashlib
import shlex
import shutil
import tomllib
from pathlib import Path

from tests.deploy.containers import CERTIFICATES, LAST_RELEASE, RELEASES, ROOT, SOURCES, debian_archive
from tests.deploy.tools import output

OLD_CLONE = f"root/{RELEASES[LAST_RELEASE]}"
NEW_CLONE = "root/raftos"
CLONED = (*SOURCES, "deploy/systemd")
BUILD = """
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d  # Packages must not start their daemons here.
chmod +x /usr/sbin/policy-rc.d
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/no-sync
apt-get update
apt-get install --yes --no-install-recommends systemd-sysv dbus iproute2 openssh-server
cd /{clone}
{install}
/opt/raftos/bin/pip download --dest=/wheels {requirements}
printf '[global]\\nno-index = true\\nfind-links = /wheels\\n' >/etc/pip.conf
apt-get clean
rm -rf /root/.cache /var/lib/apt/lists/*
"""
VARIABLES = (
    "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
    "DEBIAN_FRONTEND=noninteractive",
    "PIP_CERT=/tmp/ca.pem",  # The package index may be behind a TLS proxy.
)


def make_root(root, kept, install):
    """Create the directory `root`, in which the script `install` has installed the last release."""
    script = BUILD.format(clone=OLD_CLONE, install=install, requirements=shlex.join(_requirements()))
    cached = kept / f"guest-{hashlib.sha256(script.encode()).hexdigest()[:16]}.tar"
    if cached.exists():
        _unpack(cached, root)
    else:
        _build(root, kept, script)
        for outdated in kept.glob("guest-*"):
            outdated.unlink()
        output("tar", "-C", root, "-cf", f"{cached}.part", ".")
        Path(f"{cached}.part").rename(cached)
    clone = root.parent / "new.tar"
    output("tar", "-C", ROOT, "-cf", clone, "--exclude=__pycache__", *CLONED)
    _unpack(clone, root / NEW_CLONE)


def _build(root, kept, script):
    _unpack(debian_archive(root.parent, kept), root)
    clone = root.parent / "old.tar"
    output("git", "-C", ROOT, "archive", f"--output={clone}", RELEASES[LAST_RELEASE], *CLONED)
    _unpack(clone, root / OLD_CLONE)
    shutil.copy(CERTIFICATES, root / "tmp/ca.pem")
    for file in ("/etc/hosts", "/etc/resolv.conf"):
        shutil.copy(file, root / "etc")
    chroot = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", f"--root={root}")
    output(*chroot, "/usr/bin/env", "-i", *VARIABLES, "bash", "-ec", script)


def _requirements():
    """What pip needs to build this version, and to install it with all extras."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = settings["project"]["optional-dependencies"]
    optional = [each for name in extras if name != "all" for each in extras[name]]
    return [*settings["build-system"]["requires"], *settings["project"]["dependencies"], *optional]


def _unpack(archive, folder):
    folder.mkdir(parents=True)
    output("tar", "-C", folder, "--numeric-owner", "-xf", archive)
