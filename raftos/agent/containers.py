"""Runs tasks in podman containers, and removes the records that killed containers leave.

A container's cgroup is below its task's, so the supervisor kills it without podman's help.
Each image that this node pulled has a record: a file with its tags, and the time of its last use.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil
import structlog

from raftos.agent import programs
from raftos.agent.supervisor.run import RESULT, Order
from raftos.agent.supervisor.spawn import oom_score
from raftos.errors import StartupError
from raftos.launcher.eviction import UNUSED_S
from raftos.state.domains.tasks.instance import ImageDigests

PODMAN_TIMEOUT_S = 60
PULL_TIMEOUT_S = 3_600
RETRY_S = 5
MIN_PODMAN = (4, 3)
"""The first version with `rmi --no-prune`. With 3.4, which lacks `rm --time`, every sweep would fail too."""
_ENGINE_VARIABLE = re.compile("CONTAINERS_.*|REGISTRY_AUTH_FILE|(?i:(https?|no)_proxy)")
_ENV_FILE_LINE = re.compile(r"\w[^\s=]*=[^\r\n]{0,15000}")

_log = structlog.get_logger(__name__)


class Mount(NamedTuple):
    source: str
    target: str
    is_read_only: bool = False


class Image(NamedTuple):
    reference: str
    """What to give to `podman run`."""
    digests: ImageDigests | None = None
    stop_signal: int | None = None


class _Inspected(msgspec.Struct, rename="pascal"):
    id: str
    digest: str = ""
    repo_tags: list[str] | None = None
    config: dict[str, object] = {}


def find_podman() -> str:
    """Return the path of podman. Raises StartupError if it is missing, broken or too old."""
    needs = f"the setting `containers` needs podman {MIN_PODMAN[0]}.{MIN_PODMAN[1]} or later"
    podman = shutil.which("podman")
    if podman is None:
        raise StartupError(f"{needs}; install it (apt install podman)")
    try:
        done = subprocess.run(
            [podman, "--version"],
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=PODMAN_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise StartupError(f"{needs}, but `{podman} --version` failed: {error}") from error
    found = re.search(r"\bversion (\d+)\.(\d+)", done.stdout)
    if found is None:
        printed = (done.stderr or done.stdout).strip()[:200]
        raise StartupError(f"{needs}, but `{podman} --version` printed no version: {printed!r}")
    if (int(found[1]), int(found[2])) < MIN_PODMAN:
        raise StartupError(f"{needs}, but {podman} is {found[0]}; upgrade it, or turn the setting off")
    return podman


class ContainerEngine:
    def __init__(self, podman: str, node_id: str, records: Path) -> None:
        self._podman = podman
        self._records = records
        self._evicting = asyncio.Lock()
        self._resolving = 0
        self._prefix = f"raftos-{node_id}-"
        self._environment = {
            name: value for name, value in os.environ.items() if _ENGINE_VARIABLE.fullmatch(name)
        }
        self.sweep_due = asyncio.Event()

    async def resolve(self, name: str, pinned: ImageDigests | None, *, pull: bool) -> Image:
        """Find an image, and pull it if necessary. If that fails, `podman run` will report why."""
        if pinned is not None:
            name = f"{re.sub(':[^/]*$', '', name)}@{pinned.manifest}"
        # An image that was built or loaded on each node has the same id there, but no registry.
        async with self._evicting:
            self._resolving += 1
        try:
            found = (await self._inspect(pinned.id) if pinned else None) or await self._inspect(name)
        finally:
            self._resolving -= 1
        if found:
            self._note_use(found.id)
        if found is None or (pull and not any(tag.startswith("localhost/") for tag in found.repo_tags or ())):
            with suppress(OSError, subprocess.SubprocessError):
                await self._pull(name)
            found = await self._inspect(name)
        if found is None:
            return Image(name)
        digests = ImageDigests(found.digest, f"sha256:{found.id}")
        return Image(
            found.id, digests if digests.is_valid else None, _signal_of(found.config.get("StopSignal"))
        )

    async def _pull(self, name: str) -> None:
        """Pull an image, and record it for later eviction.

        Only the tags that the pull added are recorded, because the others may be a user's.
        """
        before = await self._call(
            "images", "--all", "--no-trunc", "--format={{.ID}}={{.Repository}}:{{.Tag}}"
        )
        await self._call("pull", "--quiet", "--", name, timeout_s=PULL_TIMEOUT_S)
        if (found := await self._inspect(name)) is None:
            return
        if (record := self._records / found.id).exists() or found.id not in before:
            self._records.mkdir(exist_ok=True)
            tags = {tag for tag in found.repo_tags or () if f"{found.id}={tag}\n" not in before}
            record.write_text("\n".join(tags.union(record.read_text().split() if record.exists() else ())))

    def _note_use(self, image_id: str) -> None:
        """Set an image's time of last use to now, which postpones its eviction."""
        with suppress(OSError):  # The image is the user's own.
            os.utime(self._records / image_id)

    async def evict_images(self) -> None:
        """Remove the unused images that this node pulled. One that a user has tagged becomes the user's."""
        if not (records := list(self._records.glob("*"))):
            return
        try:
            for image_id in (await self._call("ps", "--all", "--no-trunc", "--format={{.ImageID}}")).split():
                self._note_use(image_id)
            for record in records:
                async with self._evicting:
                    if not self._resolving and time.time() - record.stat().st_mtime > UNUSED_S:
                        await self._evict(record.name)
        except (OSError, subprocess.SubprocessError) as error:
            _log.warning("cannot remove unused images", reason=getattr(error, "stderr", str(error)))

    async def _evict(self, image_id: str) -> None:
        """Delete an image's record, and the image too unless a user has tagged it."""
        self._note_use(image_id)  # If podman fails, the next round continues with the other images.
        record = self._records / image_id
        found = await self._inspect(image_id)
        if found and (tags := {*(found.repo_tags or ())}) <= {*record.read_text().split()}:
            await self._call("rmi", "--no-prune", "--", *(tags or [found.id]))
        record.unlink()

    async def _inspect(self, name: str) -> _Inspected | None:
        """Return podman's description of an image; None if it is missing or podman fails."""
        with suppress(OSError, subprocess.SubprocessError, msgspec.DecodeError, IndexError):
            return msgspec.json.decode(
                await self._call("image", "inspect", "--", name), type=list[_Inspected]
            )[0]
        return None

    def wrap(self, order: Order, image: str, mounts: Sequence[Mount]) -> Order:
        """Return the order that runs this one in a container."""
        variables = {**order.environment, "RAFTOS_RESULT": f"{order.scratch}/{RESULT}"}
        # Values stay off the command line. Those that do not fit a line of an env file are inherited.
        inherited = {
            name: value
            for name, value in variables.items()
            if not _ENV_FILE_LINE.fullmatch(f"{name}={value}")
        }
        optional = {
            "workdir": order.folder,
            "memory": order.memory_bytes,
            "memory-swap": order.memory_bytes,
            # These replace podman's defaults: 2,048 processes, 64 MB, and no OOM score adjustment.
            "pids-limit": order.max_processes or -1,
            "shm-size": order.memory_bytes or psutil.virtual_memory().total,
            "oom-score-adj": oom_score(),
        }
        # `Z` relabels a directory for this container; SELinux would otherwise deny access to it.
        volumes = [
            f"--volume={each.source}:{each.target}:{'ro,Z' if each.is_read_only else 'Z'}" for each in mounts
        ]
        argv = [
            self._podman, "run", "--rm", "--quiet", f"--name={self._prefix}{order.run}", "--network=host",
            "--cgroup-manager=cgroupfs", "--cgroups=no-conmon", "--log-driver=none", "--http-proxy=false",
            "--no-healthcheck", "--env-file=/dev/stdin", f"--volume={order.scratch}:{order.scratch}:Z",
            *volumes,
            *(f"--env={name}" for name in inherited),
            *(f"--{name}={value}" for name, value in optional.items() if value),
            "--", image, *order.argv,
        ]  # fmt: skip
        lines = "".join(f"{name}={value}\n" for name, value in variables.items() if name not in inherited)
        return order._replace(
            argv=argv,
            environment=inherited | self._environment,
            container_env=lines,
            user=None,
            uid=None,
            home=None,
            folder=None,
        )

    async def sweep(self, is_running: Callable[[str], bool]) -> None:
        """Remove the containers of ended attempts, now and whenever `sweep_due` is set, until cancelled."""
        while True:
            self.sweep_due.clear()
            try:
                for name in (await self._call("ps", "--all", "--format={{.Names}}")).split():
                    if name.startswith(self._prefix) and not is_running(name.removeprefix(self._prefix)):
                        await self._call("rm", "--force", "--ignore", "--volumes", "--time=0", name)
            except (OSError, subprocess.SubprocessError) as error:
                _log.warning("cannot remove stopped containers", reason=getattr(error, "stderr", str(error)))
                await asyncio.sleep(RETRY_S)
            else:
                await self.sweep_due.wait()

    async def _call(self, *arguments: str, timeout_s: float = PODMAN_TIMEOUT_S) -> str:
        """Run podman, and kill it if this is cancelled. Raises OSError, SubprocessError."""
        return await programs.run([self._podman, "--cgroup-manager=cgroupfs", *arguments], timeout_s)


def _signal_of(value: object) -> int | None:
    """The number of an image's STOPSIGNAL: `3`, `QUIT`, `SIGQUIT` or `SIGRTMIN+3`. podman forwards it."""
    name, _, offset = str(value).upper().removeprefix("SIG").partition("+")
    with suppress(KeyError, ValueError):
        number = (int(name) if name.isdigit() else signal.Signals[f"SIG{name}"]) + int(offset or 0)
        if number in signal.valid_signals():
            return number
    return None
