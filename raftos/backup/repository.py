"""The format of a backup repository.

    raftos-backup.json   the format number and, if encrypted, the wrapped key
    packs/RANDOM-N       an index of N bytes, then chunks, each compressed and encrypted on its own
    backups/ID           a manifest: the description of a backup and the chunks of its snapshot

Beside them are the markers of `leases.py` and `damage.py`.

Objects never change. A manifest is written after all that it needs, and deleted before. Chunks are looked up
by hash in all packs, so a chunk that a later backup stores again also repairs the earlier backups, and a
prune can move a chunk to a new pack.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from raftos.backup.cipher import Cipher, WrappedKey, new_key, unwrap
from raftos.backup.damage import Damage
from raftos.backup.leases import LOCK, reading
from raftos.backup.results import SUSPECT, Backup, DamagedBackup, TargetError
from raftos.backup.sharing import Writer, named_cluster, taking_turns
from raftos.backup.target import BACKUPS, CONFIG, PACKS, DirectoryTarget, Target
from raftos.chunks.content import NAME_BYTES, Content, Damaged, name_of, packed, verified
from raftos.common.textinput import WARNINGS
from raftos.errors import UNDECODABLE, Denied, InvalidInput, NotFound, needs_extra

FORMAT = 1
PACK_BYTES = 16 * 2**20
PACK_CHUNKS = 20_000
MAX_GAP_BYTES = 2**18
"""Skipping more than this is worth another request."""
MAX_CONFIG_BYTES = 2**16
MAX_MANIFEST_BYTES = 2**26
SALVAGE_S = 60.0
"""How long failing reads may take in one part of a pack, before the rest of it counts as unreadable."""

_PACK_NAME = re.compile(r"[0-9a-f]{32}-[1-9][0-9]{0,7}")
_BACKUP_ID = re.compile(r"[0-9]{8}-[0-9]{6}-[0-9a-f]{4}")

Value = TypeVar("Value")


class _Config(msgspec.Struct, frozen=True):
    format: int
    encryption: WrappedKey | None = None


class Manifest(msgspec.Struct, frozen=True):
    backup: Backup
    sequence: int
    """Orders the backups of a repository, whatever the clocks of their clients showed."""
    snapshot: list[bytes]
    store_keys: dict[str, str] = {}
    """The keys of the snapshot's secrets, by id; only in an encrypted repository."""
    output_keys: list[str] = []
    """Likewise, the keys of stored task output."""

    @property
    def name(self) -> str:
        return f"{BACKUPS}/{self.backup.id}"


class Location(NamedTuple):
    """The place of a chunk in a pack."""

    hash: bytes
    pack: str
    offset: int
    length: int
    compressed: bool


def warned(manifest: Manifest) -> Manifest:
    """Log a warning if the backup is suspect."""
    if manifest.backup.suspect:
        logging.getLogger(WARNINGS).warning(SUSPECT, manifest.backup.id)
    return manifest


def open_target(where: str | Path) -> Target:
    """Raises InvalidInput."""
    text = str(where)
    if text.startswith("s3://"):
        try:
            from raftos.backup.s3_target import S3Target
        except ImportError:
            raise InvalidInput(f"an s3:// target {needs_extra('backup')}") from None
        return S3Target(text)
    if not text or re.match(r"[A-Za-z][A-Za-z0-9+]+:/", text):
        raise InvalidInput(f"{text!r} is not a backup target; give a directory or s3://BUCKET/PREFIX")
    return DirectoryTarget(Path(where))


class Repository:
    """An existing repository. Raises NotFound, InvalidInput, Denied (passphrase), DamagedBackup."""

    def __init__(self, target: Target, passphrase: str | None) -> None:
        self.target = target
        self.damage = Damage(target)
        try:
            config = msgspec.json.decode(self._read_whole(CONFIG, MAX_CONFIG_BYTES), type=_Config)
        except NotFound:
            raise NotFound(f"there are no backups in {target}: it has no {CONFIG}") from None
        except UNDECODABLE as error:
            raise DamagedBackup(f"{CONFIG} in {target} is damaged: {error}") from error
        if config.format > FORMAT:
            raise InvalidInput(f"{target} has backup format {config.format}; use a newer version of raftos")
        self.cipher = _unlock(target, config.encryption, passphrase)

    def ids(self) -> list[str]:
        return sorted(filter(_BACKUP_ID.fullmatch, self.target.sizes(BACKUPS)))

    def manifest(self, backup_id: str) -> Manifest:
        name = f"{BACKUPS}/{backup_id}"
        try:
            return self._decode(name, self._read_whole(name, MAX_MANIFEST_BYTES), name, Manifest)
        except DamagedBackup as error:
            self.damage.add(name, error.message, "a manifest cannot be repaired, so delete it")
            raise

    def _read_whole(self, name: str, max_bytes: int) -> bytes:
        if (size_bytes := self.target.size(name)) > max_bytes:
            raise DamagedBackup(f"{name} is damaged: it has {size_bytes} bytes, and the limit is {max_bytes}")
        return self.target.read(name, 0, size_bytes) if size_bytes else b""

    def manifests(self, problems: list[str] | None = None) -> list[Manifest]:
        """All manifests, oldest first. A damaged one is added to `problems`, or else raises DamagedBackup."""
        found = []
        for backup_id in self.ids():
            try:
                found.append(self.manifest(backup_id))
            except NotFound:  # A prune has deleted it.
                continue
            except DamagedBackup as error:
                if problems is None:
                    raise DamagedBackup(f"{error.message}; delete it from {self.target}") from error
                problems.append(error.message)
        return sorted(found, key=lambda manifest: manifest.sequence)

    def confirm(self, manifests: Sequence[Manifest]) -> None:
        """Raise TargetError unless a second listing shows exactly these backups, and at least one.

        A writer calls this before it frees chunks: a manifest that was missing for a moment still needs them.
        """
        changed = {each.backup.id for each in manifests}.symmetric_difference(self.ids())
        if changed or not manifests:
            raise TargetError(
                f"{BACKUPS}/{min(changed, default='')} appeared in {self.target} or vanished from it during "
                "the command; nothing was deleted, so check the target and retry"
            )

    def next_sequence(self) -> int:
        """A damaged manifest is for `verify` to report; it must not stop new backups."""
        found = self.manifests(problems=[])
        if len(found) < len(self.ids()):  # With too low a number, a prune would delete the new backup first.
            found += self.manifests(problems=[])
        return max((each.sequence for each in found), default=0) + 1

    def _candidates(self) -> list[Manifest]:
        """The manifests to choose from. Raises DamagedBackup if a damaged one may be the newest."""
        problems: list[str] = []
        found = self.manifests(problems)
        if problems and max(self.ids()) not in {each.backup.id for each in found if each.backup.complete}:
            raise DamagedBackup(f"{problems[-1]}; delete it from {self.target}")
        return found

    def choose(self, backup_id: str | None) -> Manifest:
        """The named backup, or the newest complete one. Raises NotFound."""
        if backup_id is not None:
            if backup_id not in self.ids():
                raise NotFound(f"there is no backup {backup_id!r} in {self.target}; see `raftos backup ls`")
            return warned(self.manifest(backup_id))
        return warned(self._newest_complete(self._candidates()))

    def newest_of(self, cluster: str) -> Manifest:
        """The newest complete backup of the one cluster whose id starts with this. Raises NotFound."""
        manifests = self._candidates()
        cluster_id = named_cluster(self.target, {each.backup.cluster_id for each in manifests}, cluster)
        return self._newest_complete([each for each in manifests if each.backup.cluster_id == cluster_id])

    def _newest_complete(self, manifests: list[Manifest]) -> Manifest:
        complete = [each for each in manifests if each.backup.complete]
        if not complete:
            raise NotFound(f"there is no complete backup in {self.target}; see `raftos backup ls`")
        if skipped := manifests[manifests.index(complete[-1]) + 1 :]:
            logging.getLogger(WARNINGS).warning(
                "using the backup %s, because the newer ones are incomplete (%d). They lack only some file "
                "contents; to use the newest, give its id: --id %s",
                complete[-1].backup.id,
                len(skipped),
                skipped[-1].backup.id,
            )
        return complete[-1]

    @contextmanager
    def pinned(self, backup_id: str | None) -> Iterator[Manifest]:
        """Choose a backup, and keep prunes from deleting it. Raises NotFound."""
        chosen = self.choose(backup_id).backup.id
        with reading(self.target, chosen):
            yield self.manifest(chosen)  # A prune may have been quicker than the lease.

    def cluster_ids(self) -> set[str]:
        return {each.backup.cluster_id for each in self.manifests(problems=[])}

    def newest_per_cluster(self) -> list[Backup]:
        """The newest backup of each cluster, a complete one if it has any; oldest first."""
        backups = [each.backup for each in self._candidates()]
        newest = {each.cluster_id: each for each in sorted(backups, key=lambda each: each.complete)}
        return sorted(newest.values(), key=backups.index)

    def ambiguity(self) -> str:
        """Names the candidates if there are backups of several clusters; else empty."""
        newest = self.newest_per_cluster()
        if len(newest) < 2:
            return ""
        names = (f"{each.id} (cluster {each.cluster_id[:8]}, {each.files} files)" for each in newest)
        return f"{self.target} has backups of {len(newest)} clusters, whose newest are {', '.join(names)}"

    def write_manifest(self, manifest: Manifest) -> None:
        self.target.write(manifest.name, self._encode(manifest, manifest.name))

    def packs(self) -> dict[str, int]:
        """The size of each pack, by its object name."""
        sizes = self.target.sizes(PACKS)
        return {f"{PACKS}/{name}": size for name, size in sizes.items() if _PACK_NAME.fullmatch(name)}

    def index_of(self, pack: str, size_bytes: int) -> list[Location]:
        """The chunks of a pack, also those beyond its end if it was truncated. Raises DamagedBackup."""
        label, _, length = pack.rpartition("-")
        offset = int(length)
        found = []
        stored = self._read_pack(pack, 0, offset) if size_bytes >= offset else b""
        for name, size, compressed in self._decode(pack, stored, label, list[tuple[bytes, int, bool]]):
            found.append(Location(name, pack, offset, size, compressed))
            offset += size
        return found

    def write_pack(self, chunks: Sequence[tuple[bytes, Content, bool]]) -> list[Location]:
        """Store chunks as `encode_chunk` returned them."""
        label = f"{PACKS}/{os.urandom(16).hex()}"
        index = self._encode([(name, len(data), compressed) for name, data, compressed in chunks], label)
        pack = f"{label}-{len(index)}"
        content = b"".join((index, *(data for _, data, _ in chunks)))
        self.target.write(pack, content)
        return self.index_of(pack, len(content))

    def encode_chunk(self, name: bytes, content: Content) -> tuple[bytes, Content, bool]:
        smaller = packed(content)
        return name, self.cipher.encrypt(smaller or content, name), smaller is not None

    def read_chunks(self, locations: Sequence[Location]) -> Iterator[tuple[Location, Content | None]]:
        """Chunks of one pack, ordered by offset. The content is verified, and None if it is damaged.

        Raises NotFound if the pack is gone.
        """
        runs: list[list[Location]] = []
        for each in locations:
            if not runs or each.offset - runs[-1][-1].offset - runs[-1][-1].length > MAX_GAP_BYTES:
                runs.append([])
            runs[-1].append(each)
        for run in runs:
            try:
                yield from self._read_run(run)
            except DamagedBackup as error:
                self.damage.add(run[0].pack, error.message)
                yield from self._salvage(run)

    def _read_run(self, run: Sequence[Location]) -> Iterator[tuple[Location, Content | None]]:
        start = run[0].offset
        data = memoryview(self._read_pack(run[0].pack, start, run[-1].offset + run[-1].length - start))
        for each in run:
            content = self._decode_chunk(each, data[each.offset - start :][: each.length])
            if content is None:
                self.damage.add(each.pack, f"{each.pack} is damaged: a chunk fails its checksum")
            yield each, content

    def _salvage(self, run: Sequence[Location]) -> Iterator[tuple[Location, Content | None]]:
        """Read chunks singly, so that a bad sector costs only those on it."""
        failing_s = 0.0
        for each in run:
            content = None
            began_s = time.monotonic()
            try:
                if failing_s < SALVAGE_S:
                    [(_, content)] = self._read_run([each])
            except DamagedBackup:
                failing_s += time.monotonic() - began_s
            yield each, content

    def _read_pack(self, pack: str, start: int, length: int) -> bytes:
        """Raises DamagedBackup if this pack is unreadable, and TargetError if the whole target is."""
        try:
            return self.target.read(pack, start, length)
        except NotFound:  # It was listed, so it may return.
            self.damage.has_read_errors = True
            raise
        except TargetError as error:
            self.target.read(CONFIG, 0, 1)
            self.damage.has_read_errors = True
            raise DamagedBackup(f"{pack} is unreadable: {error.message}") from error

    def _decode_chunk(self, location: Location, stored: Content) -> Content | None:
        plain = self.cipher.decrypt(stored, location.hash)
        try:
            return None if plain is None else verified(location.hash, plain, is_packed=location.compressed)
        except Damaged:
            return None

    def _encode(self, value: object, label: str) -> bytes:
        body = msgspec.msgpack.encode(value)
        return bytes(self.cipher.encrypt(name_of(label.encode() + body) + body, label.encode()))

    def _decode(self, name: str, stored: bytes, label: str, kind: type[Value]) -> Value:
        plain = self.cipher.decrypt(stored, label.encode()) or b""
        if name_of(label.encode() + plain[NAME_BYTES:]) != plain[:NAME_BYTES]:
            raise DamagedBackup(f"{name} is damaged")
        return msgspec.msgpack.decode(plain[NAME_BYTES:], type=kind)


@contextmanager
def open_for_backup(
    target: Target,
    passphrase: str | None,
    writer: Writer,
    on_new: Callable[[], None],
    on_wait: Callable[[], None],
) -> Iterator[Repository]:
    """Lock the repository in a target. An empty target gets one, unless `on_new` raises.

    `on_wait` is called while another writer has a shared target. Raises Conflict.
    """
    if passphrase == "":
        raise InvalidInput("the passphrase is empty")
    entries = target.entries() - {LOCK}
    if entries and CONFIG not in entries:
        raise InvalidInput(f"{target} is not empty and has no {CONFIG}; choose an empty directory or prefix")
    repository = None
    cluster_ids = set[str]()
    if entries:
        repository = Repository(target, passphrase)
        cluster_ids = repository.cluster_ids()
        writer.require_admitted(target, cluster_ids)
    else:
        on_new()
    is_shared = writer.may_share or bool(cluster_ids - {writer.cluster_id})
    with taking_turns(target, is_shared=is_shared, on_wait=on_wait):
        if not entries and CONFIG not in target.entries():
            config = _Config(FORMAT, None if passphrase is None else new_key(passphrase))
            target.write(CONFIG, msgspec.json.encode(config))
        repository = repository or Repository(target, passphrase)
        # Another cluster may have made the first backup since the check above.
        writer.require_admitted(target, repository.cluster_ids())
        yield repository


def _unlock(target: Target, wrapped: WrappedKey | None, passphrase: str | None) -> Cipher:
    if wrapped is None:
        if passphrase is not None:
            raise InvalidInput(f"{target} is not encrypted; omit the passphrase, or choose a new target")
        return Cipher(None)
    if passphrase is None:
        raise Denied(f"{target} is encrypted; give --passphrase-file or set RAFTOS_BACKUP_PASSPHRASE")
    if (cipher := unwrap(wrapped, passphrase)) is None:
        spaces = " (it starts or ends with a space)" if passphrase != passphrase.strip() else ""
        raise Denied(f"wrong passphrase for {target}{spaces}; nothing was changed")
    return cipher
