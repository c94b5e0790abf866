"""What a node needs to know about a task that is an instance of a service, or a session."""

from __future__ import annotations

import re
from typing import Annotated, Literal

import msgspec

from raftos.levels import TRANSFERS_SINCE, VOLUMES_SINCE
from raftos.state.command import described
from raftos.state.features import since

App = Literal["shell", "jupyter", "desktop"]
APP_PORT = "app"
SECOND_TRANSFER_KEY = "RAFTOS_SECOND_TRANSFER_KEY"
"""While the cluster secret is rotated, the other key that an earlier step may have used."""
TRANSFER_KEY = "RAFTOS_TRANSFER_KEY"
TRANSFER_WARNING = "RAFTOS_TRANSFER_WARNING"
STAGING = "-staging"
"""The suffix of the directory in which a volume's copy is built."""


class SessionOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a session runs, and how its node limits it."""

    app: App = "shell"
    idle_ms: int = 0
    unenforced: bool = False


class HealthCheck(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A health check. `http` and `tcp` use the instance's first port; `none` passes while it runs."""

    kind: Literal["http", "tcp", "command", "none"]
    path: Annotated[str, described("For `http`. A status of 200 to 399 passes.")] = "/"
    command: Annotated[str, described("For `command`: a shell command. Exit code 0 passes.")] = ""
    interval_ms: int = 2_000
    timeout_ms: int = 2_000


class TlsOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Each instance gets a certificate, and serves TLS on its first port."""

    reload_signal: Annotated[Literal["", "HUP", "USR1", "USR2"], described("Sent after a renewal.")] = ""


class ImageDigests(msgspec.Struct, frozen=True):
    """Identifies an image: `manifest` in a registry, and `id` among the images on a node."""

    manifest: str
    id: str

    @property
    def is_valid(self) -> bool:
        return all(re.fullmatch("sha256:[0-9a-f]{64}", each) for each in (self.manifest, self.id))


class VolumeMount(msgspec.Struct, frozen=True, omit_defaults=True):
    """A volume of an instance. The node creates its directory only if it `is_new`."""

    name: str
    directory: str
    path: str = ""
    is_new: bool = False
    first_path: Annotated[str, described("The volume's first directory, which must lead to this one.")] = ""
    replaces: Annotated[str, described("An unused copy, to which that path may still lead.")] = ""


class TransferStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """Makes a task copy its volumes, or else its owner's home, to or from a path in the file store."""

    action: str
    path: str
    is_live: Annotated[bool, described("An instance may use the volumes meanwhile.")]
    is_encrypted: bool = False
    must_keep_path: Annotated[bool, described("Fail if the node cannot provide a volume's path.")] = False


class InstanceOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The service that a task belongs to."""

    name: str
    version: int
    check: HealthCheck
    fixed_ports: dict[str, int] = {}
    tls: TlsOptions | None = None
    volumes: Annotated[tuple[VolumeMount, ...], since(VOLUMES_SINCE)] = ()
    host: Annotated[str, described("The `Host` header of an HTTP check.")] = ""
    image: Annotated[ImageDigests | None, described("The image that its version has pinned.")] = None
    pull: Annotated[bool, described("Look up the image's tag again, even if the node has it.")] = False
    secret_times: Annotated[dict[str, int], described("When each secret was last written, or 0.")] = {}
    is_host_fixed: Annotated[bool, described("The check never tries the address in place of `host`.")] = False
    transfer: Annotated[TransferStep | None, since(TRANSFERS_SINCE)] = None
