"""Finding and locking a user's dev clusters by name.

    RAFTOS_HOME/
        dev/         the default cluster, `dev`
        dev-blue/    the cluster `blue`
            current  the path of its directory, by default data/ next to this file
            lock     held by a command that starts or stops processes

A cluster never overwrites another cluster's context.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftos.client import contexts
from raftos.common.durable import write_file
from raftos.common.home import home
from raftos.common.portable import lock_file
from raftos.errors import Conflict, InvalidInput, NotFound

if TYPE_CHECKING:
    from raftos.dev.cluster import DevCluster

DEFAULT = "dev"
LEADER = "leader"
"""Names the current leader wherever a node is expected."""
MAX_MEMBERS = 9
NAME = re.compile("[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class Place:
    """The entry of one dev cluster in RAFTOS_HOME. Raises InvalidInput for an invalid name."""

    def __init__(self, name: str) -> None:
        if not NAME.fullmatch(name):
            raise InvalidInput(f"{name!r} is not a valid cluster name; use letters, digits, dots and dashes")
        self.name = name
        self.folder = home() / (DEFAULT if name == DEFAULT else f"{DEFAULT}-{name}")

    @property
    def pointer(self) -> Path:
        return self.folder / "current"

    def directory(self, chosen: Path | None) -> Path:
        """Return the absolute path for the cluster's files: `chosen`, or the default."""
        return (chosen or self.folder / "data").resolve()

    def current(self, *, half_made: bool = False) -> DevCluster:
        """Open the dev cluster of this name. `half_made` also accepts one whose restore is incomplete.

        Raises NotFound, Conflict.
        """
        from raftos.dev.cluster import DevCluster

        try:
            return DevCluster.open(Path(self.pointer.read_text().strip()), half_made=half_made)
        except (FileNotFoundError, NotFound):
            named = "" if self.name == DEFAULT else f" {self.name!r}"
            option = "" if self.name == DEFAULT else f" --context {self.name}"
            raise NotFound(f"there is no dev cluster{named}; `raftos dev start{option}` starts one") from None

    @contextmanager
    def exclusively(self, say: Callable[[str], None]) -> Iterator[None]:
        """Hold the cluster's lock. If another command has it, print a notice and wait."""
        from raftos.host.home import make_private_folder

        for folder in (home(), self.folder):
            make_private_folder(folder)
        with (self.folder / "lock").open("w") as lock:
            try:
                lock_file(lock.fileno())
            except BlockingIOError:
                say("Waiting for another `raftos dev` command to finish ...")
                lock_file(lock.fileno(), wait=True)
            yield

    def check_available(self, directory: Path) -> None:
        """Raise Conflict if this cluster is running, or if its name belongs to a cluster elsewhere."""
        try:
            there = self.current(half_made=True)
        except NotFound:
            if not self.pointer.exists() and self.name in contexts.load().contexts:
                raise Conflict(
                    f"the context {self.name!r} belongs to another cluster; choose another name with "
                    f"--context NAME, or remove the other with `raftos context rm {self.name}`"
                ) from None
            return
        check_not_running(there)
        if there.directory != directory:
            raise Conflict(
                f"the context {self.name!r} belongs to the dev cluster in {there.directory}; choose another "
                "name with --context NAME, or delete the other with `raftos dev stop --purge`"
            )

    def register(self, cluster: DevCluster) -> None:
        """Save the path of the cluster's directory, so that later commands find the cluster by name."""
        write_file(self.pointer, f"{cluster.directory}\n".encode())

    def forget(self) -> None:
        self.pointer.unlink()
        contexts.remove(self.name)


def endpoints_by_name(context: str | None) -> dict[str, str]:
    """The members' URLs, if the given or current context belongs to a dev cluster. Otherwise empty."""
    with suppress(InvalidInput, NotFound):
        place = Place(context or contexts.current(contexts.load()) or "")
        if place.pointer.exists():
            return {each.name: each.endpoint for each in place.current().members}
    return {}


def check_not_running(cluster: DevCluster) -> None:
    """Raise Conflict if any member of the cluster is running."""
    if living := cluster.living():
        raise Conflict(
            f"a dev cluster is already running ({len(living)} of {len(cluster.active)} members); `raftos "
            "dev restart N` starts a dead member again, `raftos dev stop` stops all members, and --context "
            "NAME starts another cluster"
        )
