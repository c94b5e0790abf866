"""Three clients edit, rename, delete and sync one folder in random orders, while accidents happen.

No sync may remove the last copy of a text that no user has replaced. The trash counts as a copy only after a
member's disk was rolled back, which no client can notice.
"""

import asyncio
import os
import random
import shutil
from contextlib import suppress

import pytest

from raftos.client.files.dir_sync.record import Record
from raftos.errors import Conflict, Denied, InvalidInput, NotFound, RaftosError
from tests.trees import read, write
from tests.unit.api.restricted import client_of, restricted_token, run
from tests.unit.client.sync_history import Past

NAMES = ["a", "b", "c", "d", "d/a", "d/b", "d/e/a"]
STEPS = 70
MARKER = ".raftos-sync"


class Laptop:
    """A directory and its user, who notes each text that they write, and each that they replace."""

    def __init__(self, directory, history):
        self.directory = directory
        self._history = history
        self.open = {}
        directory.mkdir()
        (directory / "anchor").write_text("keeps the folder from being empty")

    def _clear(self, name):
        """Make room for a file. The user has seen whatever this deletes."""
        self.close()
        for path, text in read(self.directory).items():
            if f"{path}/".startswith(f"{name}/") or name.startswith(f"{path}/"):
                self._history.replaced.add(text)
                (self.directory / path).unlink()
        shutil.rmtree(self.directory / name, ignore_errors=True)

    def close(self):
        while self.open:
            self.open.popitem()[1].close()

    def check_open(self):
        for name, file in self.open.items():
            assert (self.directory / name).stat().st_ino == os.fstat(file.fileno()).st_ino

    def write(self, name, text):
        self._clear(name)
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def act(self, rng):
        name = rng.choice(NAMES)
        present = sorted(read(self.directory).keys() - {"anchor"})
        action = rng.choice(["edit", "edit", "rename", "delete", "open"])
        if action == "delete":
            self._clear(name)
        elif action == "open" and present:
            name = rng.choice(present)
            if name not in self.open:
                self.open[name] = (self.directory / name).open("a")
        elif action == "rename" and present:
            self.close()
            old = self.directory / rng.choice(present)
            text = old.read_text()
            old.unlink()
            self.write(name, text)
        else:
            text = f"edit {len(self._history.written):03}"
            self._history.written.add(text)
            self.write(name, text)


class History:
    def __init__(self):
        self.written = set()
        self.replaced = set()


async def killed_sync(api, laptop, rng):
    """Stop a sync before or after one of its requests or writes of the record. It records nothing later."""
    left = rng.randrange(8)
    write = Record.write

    def has_died():
        nonlocal left
        left -= 1
        return left < 0

    def dying_write(record, changes):
        if has_died():
            raise RaftosError("killed")
        write(record, changes)

    async with client_of(api) as client:
        command = client.files._core.command

        async def dying_command(*arguments, **options):
            if not has_died():
                result = await command(*arguments, **options)
                if not has_died():
                    return result
            raise RaftosError("killed")

        with pytest.MonkeyPatch.context() as patch, suppress(RaftosError):
            patch.setattr(Record, "write", dying_write)
            patch.setattr(client.files._core, "command", dying_command)
            await client.files.sync(laptop.directory, "/shared", both=True)


class Team:
    """The laptops and their cluster. Each accident forgets the texts that it has itself destroyed."""

    def __init__(self, api, client, past, folder, rng):
        self.history = History()
        self.laptops = [Laptop(folder / name, self.history) for name in ("ann", "bob", "cy")]
        self.counts_trash = False
        self._api = api
        self._client = client
        self._past = past
        self._folder = folder
        self._rng = rng
        self._backup = {"anchor": "keeps the folder from being empty"}
        self._token = None

    async def stored(self):
        copy = self._folder / "stored"
        shutil.rmtree(copy, ignore_errors=True)
        with suppress(NotFound):
            await self._client.files.get_tree("/shared", copy)
        return read(copy)

    async def missing(self):
        """Return the texts that no user has replaced, and that exist nowhere."""
        trees = [await self.stored(), *(read(each.directory) for each in self.laptops)]
        if self.counts_trash:
            trees += [read(each.directory / MARKER / "trash") for each in self.laptops]
        return (
            self.history.written - self.history.replaced - {text for tree in trees for text in tree.values()}
        )

    async def _forget_destroyed(self):
        self.history.written -= await self.missing()

    async def edit(self, laptop):
        laptop.act(self._rng)

    async def sync(self, laptop):
        """Sync, and merge if the error says so."""
        try:
            await self._client.files.sync(laptop.directory, "/shared", both=True)
        except InvalidInput as error:
            if "--force" not in error.message:
                raise
            await self._client.files.sync(laptop.directory, "/shared", both=True, force=True)

    async def race(self, _laptop):
        async def racing_sync(laptop):
            with suppress(Conflict):
                await self.sync(laptop)

        await asyncio.gather(*map(racing_sync, self.laptops))

    async def kill(self, laptop):
        await killed_sync(self._api, laptop, self._rng)

    async def back_up(self, laptop):
        """Remember the folder, and take a snapshot of the laptop's disk."""
        self._backup = await self.stored() or self._backup
        snapshot = laptop.directory.with_suffix(".snapshot")
        shutil.rmtree(snapshot, ignore_errors=True)
        shutil.copytree(laptop.directory, snapshot)

    async def _lose_writes(self):
        """Return the folder to its backup. It keeps its inode number, as in a recovery."""
        fs = self._client.files
        await fs.mkdir("/shared")
        for name in [each.name async for each in fs.ls("/shared")]:
            await fs.rm(f"/shared/{name}", recursive=True)
        for name, text in self._backup.items():
            await fs.put(f"/shared/{name}", text.encode())
        await self._forget_destroyed()

    async def recover(self, _laptop):
        await self._lose_writes()
        self._past.recoveries += 1

    async def restore(self, _laptop):
        await self._lose_writes()
        self._past.restores += 1

    async def roll_back_member(self, _laptop):
        await self._lose_writes()
        self.counts_trash = True

    async def narrow_grant(self, laptop):
        def hidden():
            return {name: text for name, text in read(laptop.directory).items() if name[0] != "d"}

        self._token = self._token or await restricted_token(self._client, write=["files:/shared/d"])
        before = hidden()
        async with client_of(self._api, self._token.token) as narrowed:
            with suppress(Denied, InvalidInput):
                await narrowed.files.sync(laptop.directory, "/shared", both=True)
        assert hidden() == before

    async def swap_disk(self, laptop):
        await self.sync(laptop)
        before = await self.stored()
        parked = laptop.directory.rename(self._folder / "parked")
        write({laptop.directory / name: "a stranger's" for name in ("a", "stray")})
        with pytest.raises(InvalidInput):
            await self._client.files.sync(laptop.directory, "/shared", both=True)
        assert await self.stored() == before
        shutil.rmtree(laptop.directory)
        parked.rename(laptop.directory)

    async def roll_back_disk(self, laptop):
        """Return to the snapshot. As on btrfs, the id keeps its birth time."""
        snapshot = laptop.directory.with_suffix(".snapshot")
        kept = laptop.directory / MARKER / "id"
        if not (kept.exists() and (snapshot / MARKER / "id").exists()):
            return
        laptop.close()
        kept.rename(snapshot / MARKER / "id")
        shutil.rmtree(laptop.directory)
        snapshot.rename(laptop.directory)
        await self._forget_destroyed()

    async def interrupt_copy(self, laptop):
        """Put an incomplete copy in the directory's place."""
        laptop.close()
        shutil.rmtree(
            laptop.directory.with_suffix(".snapshot"), ignore_errors=True
        )  # It was of the original.
        original = laptop.directory.rename(self._folder / "original")
        shutil.copytree(
            original,
            laptop.directory,
            ignore=lambda _folder, names: [
                each for each in names if each != "anchor" and self._rng.random() < 0.2
            ],
        )
        shutil.rmtree(original)
        await self._forget_destroyed()


USUAL = {Team.edit: 50, Team.sync: 25, Team.race: 8, Team.kill: 12}
ACCIDENTS = {
    Team.back_up: 8,
    Team.recover: 4,
    Team.restore: 1,
    Team.narrow_grant: 3,
    Team.swap_disk: 2,
    Team.roll_back_disk: 5,
    Team.interrupt_copy: 3,
}
WEIGHTS = {
    "usual": USUAL,
    "accidents": USUAL | ACCIDENTS,
    "member": USUAL | ACCIDENTS | {Team.roll_back_member: 3},
}
SEEDS = [
    pytest.param(kind, seed, marks=pytest.mark.slow if seed == 2 else pytest.mark.nightly)
    for kind in WEIGHTS
    for seed in range(1, 11)
]


@pytest.mark.parametrize(("kind", "seed"), SEEDS)
def test_clients_converge_and_lose_no_edit(tmp_path, monkeypatch, kind, seed):
    rng = random.Random(f"{kind} {seed}")
    weights = WEIGHTS[kind]

    async def scenario(api, client):
        team = Team(api, client, Past(monkeypatch), tmp_path, rng)
        try:
            for number, step in enumerate(rng.choices(list(weights), list(weights.values()), k=STEPS)):
                await step(team, rng.choice(team.laptops))
                for laptop in team.laptops:
                    laptop.check_open()
                assert step is Team.edit or not await team.missing(), (number, step)
        finally:
            for laptop in team.laptops:
                laptop.close()
        for laptop in team.laptops * 2:
            await team.sync(laptop)
        stored = await team.stored()
        for laptop in team.laptops:
            assert read(laptop.directory) == stored
        assert not await team.missing()

    run(tmp_path, scenario)
