"""Real filesystems in image files, for tests that run as root."""

import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.deploy.tools import output, program

_PACKAGES = {"btrfs": "btrfs-progs", "exfat": "exfatprogs", "ext4": "e2fsprogs"}
IMAGE_BYTES = 128 * 2**20
"""About the least that btrfs accepts. The file is sparse."""


def new_image(file, kind):
    with Path(file).open("wb") as image:
        image.truncate(IMAGE_BYTES)
    output(program(f"mkfs.{kind}", _PACKAGES[kind]), file)


@contextmanager
def mounted(file, kind, point):
    Path(point).mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        if kind == "exfat":
            mount = program("mount.exfat-fuse", "exfat-fuse")
            device = output("losetup", "--find", "--show", file).strip()
            stack.callback(output, "losetup", "--detach", device)
            subprocess.run(
                [mount, device, point], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
        else:
            output("mount", "-o", "loop", file, point)
        stack.callback(output, "umount", point)
        yield
