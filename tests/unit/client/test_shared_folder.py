"""Three clients edit, rename, delete and sync one folder in random orders, and are killed at random."""

import asyncio
import random
import shutil
from contextlib import suppress

import pytest

from raftos.client.files.dir_sync.record import Record
from raftos.errors import Conflict, RaftosError
from tests.trees import read
from tests.unit.api.restricted import client_of, run

NAMES = ["a", "b", "c", "d", "d/a", "d/b", "d/e/a"]
STEPS = 70


class Laptop:
    """A directory and its user, who notes each text that they write, and each that they replace."""

    def __init__(self, directory, history):
        self.directory = directory
        self._history = history
        directory.mkdir()
        (directory / "anchor").write_text("keeps the folder from being empty")

    def _clear(self, name):
        """Make room for a file. The user has seen whatever this deletes."""
        for path, text in read(self.directory).items():
            if f"{path}/".startswith(f"{name}/") or name.startswith(f"{path}/"):
                self._history.replaced.add(text)
                (self.directory / path).unlink()
        shutil.rmtree(self.directory / name, ignore_errors=True)

    def write(self, name, text):
        self._clear(name)
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def act(self, rng):
        name = rng.choice(NAMES)
        present = sorted(read(self.directory).keys() - {"anchor"})
        action = rng.choice(["edit", "edit", "rename", "delete"])
        if action == "delete":
            self._clear(name)
        elif action == "rename" and present:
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


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 8))])
def test_clients_converge_and_lose_no_edit(tmp_path, seed):
    rng = random.Random(seed)
    history = History()
    laptops = [Laptop(tmp_path / name, history) for name in ("ann", "bob", "cy")]

    async def scenario(api, client):
        async def sync(laptop):
            return await client.files.sync(laptop.directory, "/shared", both=True)

        async def racing_sync(laptop):
            with suppress(Conflict):
                await sync(laptop)

        for _ in range(STEPS):
            laptop = rng.choice(laptops)
            step = rng.random()
            if step < 0.55:
                laptop.act(rng)
            elif step < 0.75:
                await sync(laptop)
            elif step < 0.85:
                await asyncio.gather(*map(racing_sync, laptops))
            else:
                await killed_sync(api, laptop, rng)
        for laptop in laptops * 2:
            await sync(laptop)
        await client.files.get_tree("/shared", tmp_path / "stored")

    run(tmp_path, scenario)
    stored = read(tmp_path / "stored")
    for laptop in laptops:
        assert read(laptop.directory) == stored
    assert history.written - history.replaced <= set(stored.values())
