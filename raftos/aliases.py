"""Import paths and names of released versions that have moved.

To move something public, add a row to `MODULES` or `NAMES`. The target of a row may itself be an alias. A
target is imported only when its old name is used, and both names then refer to the same object.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

MODULES: dict[str, str] = {
    "raftos.client.status": "raftos.rpc.cluster",
    "raftos.client.bundling": "raftos.client.files.bundler",
    "raftos.client.claim": "raftos.client.lock.acquire",
    "raftos.client.downloading": "raftos.client.files.download",
    "raftos.client.forking": "raftos.client.at_fork",
    "raftos.client.holder": "raftos.client.secret_auth",
    "raftos.client.mount": "raftos.mount",
    "raftos.client.nouns": "raftos.client.namespaces",
    "raftos.client.opened": "raftos.client.files.handles",
    "raftos.client.replacing": "raftos.client.atomic_file",
    "raftos.client.salvaging": "raftos.client.files.salvage",
    "raftos.client.sending": "raftos.client.files.sender",
    "raftos.client.syncing": "raftos.client.files.dir_sync",
    "raftos.client.uploading": "raftos.client.files.upload",
    "raftos.rpc.roles": "raftos.member.policy.roles",
    "raftos.services": "raftos.rpc",
    "raftos.services.stores": "raftos.rpc.chunks",
    "raftos.services.table": "raftos.rpc.registry",
    "raftos.services.verbs": "raftos.rpc.base",
    "raftos.state.domains.files.bundles": "raftos.state.domains.files.bundle_types",
    "raftos.state.domains.files.bundling": "raftos.state.domains.files.apply_bundles",
    "raftos.state.domains.files.ending": "raftos.state.domains.files.retention",
    "raftos.state.domains.files.holding": "raftos.state.domains.files.chunk_types",
    "raftos.state.domains.files.joining": "raftos.state.domains.files.apply_multipart",
    "raftos.state.domains.files.parts": "raftos.state.domains.files.multipart_types",
    "raftos.state.domains.files.placing": "raftos.state.domains.files.apply_placement",
    "raftos.state.domains.files.walking": "raftos.state.domains.files.walk",
    "raftos.state.domains.tasks.ending": "raftos.state.domains.tasks.lifecycle",
    "raftos.client.backup_worker": "raftos.client.backup.worker",
    "raftos.client.chunk_reader": "raftos.client.backup.chunk_reader",
    "raftos.client.flow": "raftos.client.flows",
    "raftos.client.job": "raftos.client.jobs",
    "raftos.client.kv_types": "raftos.client.kv.types",
    "raftos.client.leases": "raftos.client.lock.leases",
    "raftos.client.lock_acquire": "raftos.client.lock.acquire",
    "raftos.client.mirror": "raftos.client.kv.mirror",
    "raftos.client.service": "raftos.client.services",
    "raftos.client.session_streams": "raftos.client.sessions.streams",
    "raftos.client.shell_syntax": "raftos.client.tasks.shell_syntax",
    "raftos.client.task_output": "raftos.client.tasks.output",
    "raftos.client.task_template": "raftos.client.tasks.template",
    "raftos.client.transfer": "raftos.client.files",
    "raftos.client.transfer.atomic_file": "raftos.client.atomic_file",
    "raftos.state.domains.access.vocabulary": "raftos.state.domains.access.types",
    "raftos.state.domains.agents.vocabulary": "raftos.state.domains.agents.types",
    "raftos.state.domains.audit.vocabulary": "raftos.state.domains.audit.types",
    "raftos.state.domains.chat.vocabulary": "raftos.state.domains.chat.types",
    "raftos.state.domains.cluster.vocabulary": "raftos.state.domains.cluster.types",
    "raftos.state.domains.etcd.vocabulary": "raftos.state.domains.etcd.types",
    "raftos.state.domains.files.vocabulary": "raftos.state.domains.files.types",
    "raftos.state.domains.kv.vocabulary": "raftos.state.domains.kv.types",
    "raftos.state.domains.ledger.vocabulary": "raftos.state.domains.ledger.types",
    "raftos.state.domains.members.vocabulary": "raftos.state.domains.members.types",
    "raftos.state.domains.quota.vocabulary": "raftos.state.domains.quota.types",
    "raftos.state.domains.secrets.vocabulary": "raftos.state.domains.secrets.types",
    "raftos.state.domains.services.vocabulary": "raftos.state.domains.services.types",
    "raftos.state.domains.sessions.vocabulary": "raftos.state.domains.sessions.types",
    "raftos.state.domains.tasks.vocabulary": "raftos.state.domains.tasks.types",
    "raftos.state.domains.triggers.vocabulary": "raftos.state.domains.triggers.types",
    "raftos.state.domains.usage.vocabulary": "raftos.state.domains.usage.types",
}
"""Old module -> new module. A package's row covers each submodule that has no row of its own."""

NAMES: dict[str, str] = {
    "raftos.client.opened:placed": "raftos.client.files.staging:placed",
    "raftos.client.files.handles:Reading": "raftos.client.files.objects:Reading",
    "raftos.client.files.handles:Writing": "raftos.client.files.objects:Writing",
    "raftos.client.files:Reading": "raftos.client.files.objects:Reading",
    "raftos.client.events:Arrivals": "raftos.client.following:Arrivals",
    "raftos.client.bundling:Bundling": "raftos.client.files.bundler:Bundler",
    "raftos.client.bundling:Way": "raftos.client.files.bundler:BundleTransport",
    "raftos.client.events:Telling": "raftos.client.events:EventDecoder",
    "raftos.client.mirror:Aside": "raftos.client.kv.mirror:CallbackThread",
    "raftos.client.chat:AsyncMessages": "raftos.client.following:AsyncFollowing",
    "raftos.client.events:AsyncEvents": "raftos.client.following:AsyncFollowing",
    "raftos.client.members:Known": "raftos.rpc.cluster:Known",
    "raftos.client.sync:Beacons": "raftos.client.beacons:BlockingBeacons",
    "raftos.client.sync:Chat": "raftos.client.chat:BlockingChat",
    "raftos.client.sync:Events": "raftos.client.following:Following",
    "raftos.client.sync:Kv": "raftos.client.kv:BlockingKv",
    "raftos.client.sync:Leader": "raftos.client.leader:BlockingLeader",
    "raftos.client.sync:Lock": "raftos.client.lock:BlockingLock",
    "raftos.client.sync:Locks": "raftos.client.lock:BlockingLocks",
    "raftos.client.sync:Members": "raftos.client.members:BlockingMembers",
    "raftos.client.sync:Messages": "raftos.client.following:Following",
    "raftos.client.sync:Quota": "raftos.client.quota:BlockingQuota",
    "raftos.client.sync:Snapshot": "raftos.client.snapshot:BlockingSnapshot",
    "raftos.rpc.chunks:MAX_TOGETHER_BYTES": "raftos.rpc.chunks:MAX_BATCH_BYTES",
    "raftos.state.domains.cluster:MOST_NAMED": "raftos.state.domains.cluster.types:MAX_NAMED",
    "raftos.state.domains.cluster.types:MOST_NAMED": "raftos.state.domains.cluster.types:MAX_NAMED",
    "raftos.client.chat:Heard": "raftos.client.chat:RoomItem",
    "raftos.client.following:News": "raftos.client.following:StreamItem",
    "raftos.client.flows:Record": "raftos.client.flows:RunRecord",
    "raftos.state.domains.etcd:LEAST_TTL_S": "raftos.state.domains.etcd.types:MIN_TTL_S",
    "raftos.state.domains.etcd.types:LEAST_TTL_S": "raftos.state.domains.etcd.types:MIN_TTL_S",
    "raftos.state.domains.kv:MAX_EXPIRING_AT_ONCE": "raftos.state.domains.kv.types:MAX_EXPIRING_PER_ROUND",
    "raftos.state.domains.kv.types:MAX_EXPIRING_AT_ONCE": "raftos.state.domains.kv:MAX_EXPIRING_PER_ROUND",
    "raftos.state.limits:MOST_COLUMN": "raftos.state.limits:MAX_COLUMN",
    "raftos.state.domain:MAX_ROWS": "raftos.state.command:MAX_ROWS",
    "raftos.state.domain:described": "raftos.state.command:described",
    "raftos.state.domains:COMMANDS": "raftos.state.domains.table:COMMANDS",
    "raftos.state.domains:Context": "raftos.state.domain:Context",
    "raftos.state.domains:DOMAINS": "raftos.state.domains.table:DOMAINS",
    "raftos.state.domains:Domain": "raftos.state.domain:Domain",
    "raftos.state.domains:EVENTS": "raftos.state.domains.table:EVENTS",
    "raftos.state.domains:OFFERED": "raftos.state.domains.table:OFFERED",
    "raftos.state.domains:QUERIES": "raftos.state.domains.table:QUERIES",
    "raftos.state.domains:command_decoder": "raftos.state.domains.table:command_decoder",
    "raftos.state.domains:query_decoder": "raftos.state.domains.table:query_decoder",
    "raftos.state.domains:tag_of": "raftos.state.command:tag_of",
    "raftos.state.domains:validate": "raftos.client.core:check",
    "raftos.state.domains.chat:DOMAIN": "raftos.state.domains.chat.domain:DOMAIN",
    "raftos.state.domains.cluster:DOMAIN": "raftos.state.domains.cluster.domain:DOMAIN",
    "raftos.state.domains.kv:DOMAIN": "raftos.state.domains.kv.domain:DOMAIN",
    "raftos.state.domains.members:DOMAIN": "raftos.state.domains.members.domain:DOMAIN",
    "raftos.state.domains.quota:DOMAIN": "raftos.state.domains.quota.domain:DOMAIN",
}
"""Old `module:name` -> new `module:name`. The old module either still exists or is in `MODULES`."""


class AliasFinder:
    """The import hook for two such tables.

    It must be first in `sys.meta_path`: Python takes a leftover `__pycache__` directory for a package.
    """

    def __init__(self, modules: dict[str, str], names: dict[str, str]) -> None:
        self._modules = modules
        self._names = names
        self._extended = {name.partition(":")[0] for name in names}

    def find_spec(self, name: str, path: Any = None, _target: object = None) -> ModuleSpec | None:
        """Return a spec for a module that has moved or has moved names; None leaves it to other finders."""
        loader: Any = self  # Subclassing `importlib.abc.Loader` would slow down every start.
        if moved := self._new_path(name):
            from importlib.util import find_spec

            return ModuleSpec(name, loader) if find_spec(moved) else None
        if name in self._extended and (spec := PathFinder.find_spec(name, path)):
            spec.loader, spec.loader_state = loader, spec.loader
            return spec
        return None

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        """Forward a moved module to its new path, or load a module and add its moved names."""
        if moved := self._new_path(module.__name__):
            self._forward(module, import_module(moved))
            return
        spec: Any = module.__spec__
        module.__loader__ = spec.loader = spec.loader_state
        spec.loader.exec_module(module)
        self._add_names(module, vars(module).get("__getattr__"))

    def _new_path(self, name: str) -> str | None:
        """Return the current path of a module that has moved, alone or with its package; else None."""
        package = name
        while package and package not in self._modules:
            package = package.rpartition(".")[0]
        return self._modules[package] + name.removeprefix(package) if package else None

    def _forward(self, old: ModuleType, new: ModuleType) -> None:
        """Make the module `old` resolve to `new`, directly or through a proxy."""
        if not hasattr(new, "__path__") and old.__name__ not in self._extended:
            sys.modules[old.__name__] = new
            return
        # A proxy, so that old names and submodules do not become attributes of the new module.
        public = [name for name in vars(new) if not name.startswith("_")]
        vars(old).update(__path__=[], __all__=getattr(new, "__all__", public))
        self._add_names(old, lambda name: getattr(new, name))

    def _add_names(self, module: ModuleType, fallback: Any) -> None:
        """Give a module a `__getattr__` that imports moved names, and passes others to `fallback`."""

        def look_up(name: str) -> Any:
            if target := self._names.get(f"{module.__name__}:{name}"):
                path, _, attribute = target.partition(":")
                return getattr(import_module(path), attribute)
            if (submodule := f"{module.__name__}.{name}") in self._modules:
                return import_module(submodule)
            if fallback is None:
                raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
            return fallback(name)

        vars(module)["__getattr__"] = look_up


def install() -> None:
    """Make the old names importable."""
    sys.meta_path.insert(0, AliasFinder(MODULES, NAMES))
