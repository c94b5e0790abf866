"""A dictionary as the model of the file tree, and random operations on both."""

from __future__ import annotations

from random import Random

from raftos.state.command import Command, Ok
from raftos.state.domains import files
from raftos.state.reader import Reader
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import HOUR_MS, claim, hash_of, put, put_many, settle, size_of

NAMES = ("a", "b", "c")
LETTERS = {hash_of(letter): letter for letter in "abcdefgh"}


def some_path(random: Random) -> str:
    return "".join(f"/{random.choice(NAMES)}" for _ in range(random.randint(1, 3)))


class Tree:
    """The model: each file's content by path, as one letter for each chunk."""

    def __init__(self) -> None:
        self.files: dict[str, str] = {}

    def move(self, path: str, to: str) -> None:
        moved = {each: text for each, text in self.files.items() if f"{each}/".startswith(f"{path}/")}
        self.files = {each: text for each, text in self.files.items() if each not in moved}
        self.files |= {to + each.removeprefix(path): text for each, text in moved.items()}

    def remove(self, path: str) -> None:
        self.files = {
            each: text for each, text in self.files.items() if not f"{each}/".startswith(f"{path}/")
        }


def bundled(random: Random, cluster: Feeder) -> dict[str, str]:
    """Write a few random files as one bundle, and return those that were accepted."""
    texts = {some_path(random): random.choice("abcdefgh") for _ in range(random.randint(1, 5))}
    made = put_many(cluster, texts)
    return {path: text for (path, text), each in zip(texts.items(), made, strict=True) if "version" in each}


def in_parts(random: Random, cluster: Feeder, path: str) -> dict[str, str]:
    """Write a file as a multipart upload, and return it if it was accepted."""
    whole, text = cluster.new_id(), "".join(random.choices("abcdefgh", k=2))
    if not isinstance(cluster.do(files.Begin(whole, path))[0], Ok):
        return {}
    for number, letter in enumerate(text, 1):
        claim(cluster, upload := cluster.new_id(), letter)
        cluster.ok(files.Part(whole, number, upload, size_of(letter), hash_of(letter).hex()))
    reader = cluster.machine.local_reader()
    parts = reader.query(files.Parts(reader.query(files.Begun(whole)).content)).items
    joined, _ = cluster.do(files.Join(whole, tuple(each.content for each in parts)), files.Abandon(whole))
    return {path: text} if isinstance(joined, Ok) else {}


def keeping_contents(random: Random, path: str) -> Command:
    """A command that must leave the current contents of all files unchanged."""
    return random.choice(
        [
            files.Set(path, keep_ms=random.choice([0, HOUR_MS])),
            files.SetAttributes(path, random.randrange(2), mode=0o600),
            files.SetTags(path, {"a": "b"}),
            files.Loosen(path),
            files.Purge(path),
            files.Fence(),
        ]
    )


def step(random: Random, cluster: Feeder, reader: Reader, tree: Tree) -> None:
    """Apply one random operation to the machine and, if it succeeds, to the model."""
    path, to = some_path(random), some_path(random)
    kind = random.choice(
        [
            "put",
            "put",
            "bundle",
            "bundle",
            "remove",
            "move",
            "copy",
            "mkdir",
            "restore",
            "wait",
            "parts",
            "other",
            "other",
        ]
    )
    if kind == "wait":
        cluster.now_ms += random.choice([1, HOUR_MS, files.KEEP_MS])
        settle(cluster)
    elif kind == "put":
        text = "".join(random.choices("abcdefgh", k=random.randint(0, 3)))
        if isinstance(put(cluster, path, text), Ok):
            tree.files[path] = text
    elif kind == "other":
        [result] = cluster.do(keeping_contents(random, path))
        assert isinstance(result, Ok) or result.code in {"conflict", "not_found"}, result
    elif kind in {"bundle", "parts"}:
        tree.files |= bundled(random, cluster) if kind == "bundle" else in_parts(random, cluster, path)
    elif kind == "restore":
        # The model has no trash, so read the restored files from the machine.
        if isinstance(cluster.do(files.Restore(path))[0], Ok):
            tree.files.update({each: text for each, text in walk(reader).items() if each not in tree.files})
    else:
        command = {
            "remove": files.Remove(path, recursive=random.random() < 0.5),
            "move": files.Move(path, to, replace=random.random() < 0.5),
            "copy": files.Copy(path, to),
            "mkdir": files.Mkdir(path),
        }[kind]
        if not isinstance(cluster.do(command)[0], Ok):
            return
        if kind == "remove":
            tree.remove(path)
        elif kind == "move":
            tree.files.pop(to, None)
            tree.move(path, to)
        elif kind == "copy":
            tree.files[to] = tree.files[path]


def walk(reader: Reader, path: str = "") -> dict[str, str]:
    """Return the content of every file under `path`, by path."""
    found: dict[str, str] = {}
    for entry in reader.query(files.List(path or "/")).items:
        inner = f"{path}/{entry.name}"
        if entry.kind == "folder":
            found |= walk(reader, inner)
        else:
            opened = reader.query(files.Open(inner))
            segments = [reader.query(files.Segment(each.content, each.number)) for each in opened.segments]
            found[inner] = "".join(LETTERS[each] for segment in segments for each in segment.hashes)
            assert entry.size_bytes == size_of(found[inner])
    return found
