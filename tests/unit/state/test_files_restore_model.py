"""Makes random changes to a tree, restores it as of random times, and compares it with a model.

By default, a restore undoes no move. A file returns to the contents that it had, at the path where it is
now or was deleted. If several files of that time share a path, the first to be deleted or replaced wins.
Without moves, or with `follow_moves`, the result is simply the tree of that time, plus the newer files.
"""

from contextlib import suppress
from hashlib import sha256
from random import Random

import pytest

from raftos.errors import NotFound
from raftos.state.command import Ok
from raftos.state.domains import files, inodes
from tests.unit.state.file_history import cluster
from tests.unit.state.files import put
from tests.unit.state.restoring import deleted, restore, tick

__all__ = ["cluster"]  # Imported fixtures.

NAMES = ("a", "a.b", "a0", "é")
"""`.` and `0` are the neighbours of `/` in the order of paths."""


def is_under(path, top):
    return f"{path}/".startswith(f"{top}/")


class Model:
    """A file is a list of times and contents; None records its deletion."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.live = {}
        self.trash = {}
        """For each path, its deleted files in order, and whether each was deleted singly."""
        self.continued = {}
        """By a file's `id`, those of the files in deleted folders whose history it continues."""

    def tree(self):
        return {path: file[-1][1] for path, file in self.live.items()}

    def is_blocked(self, path):
        return any(is_under(path, each) != is_under(each, path) for each in self.live)

    def write(self, path, content):
        if path not in self.live:
            earlier = self.trash.get(path)
            self.live[path] = earlier.pop()[0] if earlier and earlier[-1][1] else []
            if earlier and not self.live[path]:
                last = id(earlier[-1][0])
                self.continued[id(self.live[path])] = {last, *self.continued.get(last, ())}
        self.live[path].append((self.cluster.now_ms, content))

    def remove(self, top):
        for path in [each for each in self.live if is_under(each, top)]:
            file = self.live.pop(path)
            file.append((self.cluster.now_ms, None))
            self.trash.setdefault(path, []).append((file, path == top))

    def move(self, top, to):
        self.remove(to)
        for path in [each for each in self.live if is_under(each, top)]:
            self.live[to + path.removeprefix(top)] = self.live.pop(path)

    def deleted(self):
        """Yield the path of each deleted file whose history no file at that path continues."""
        for path, earlier in self.trash.items():
            trashed = [id(file) for file, _ in earlier]
            here = [*trashed, id(self.live.get(path))]
            hidden = {each for file in here for each in self.continued.get(file, ())}
            yield from (path for file in trashed if file not in hidden)

    def tree_before(self, at_ms):
        tree = {}
        trashed = [(path, file) for path, earlier in self.trash.items() for file, _ in earlier]
        for path, file in [*trashed, *self.live.items()]:
            contents = [content for time_ms, content in file if time_ms < at_ms]
            if contents and contents[-1]:
                tree.setdefault(path, contents[-1])
        return tree

    def restore(self, top, at_ms, to):
        """Returns the paths that were written, and those that were blocked."""
        written = set()
        blocked = set()
        for path, content in sorted(self.tree_before(at_ms).items()):
            target = to + path.removeprefix(top)
            if not is_under(path, top) or self.tree().get(target) == content:
                continue
            if self.is_blocked(target):
                blocked.add(target)
            else:
                self.write(target, content)
                written.add(target)
        return written, blocked


def any_path(random, depths):
    return "/t" + "".join(f"/{random.choice(NAMES)}" for _ in range(random.choice(depths)))


def change(cluster, model, random, *, with_moves):
    path = any_path(random, (1, 2, 2, 3, 3))
    existing = random.choice([path, *model.live])
    action = random.randrange(10 if with_moves else 7)
    if action < 5:
        path = random.choice([path, path, existing])
        text = random.choice("abcdefgh")
        if isinstance(put(cluster, path, text), Ok):
            model.write(path, sha256(text.encode()).hexdigest())
        return
    source = random.choice([existing, existing, existing.rpartition("/")[0]])
    if action < 7:
        cluster.do(files.Remove(source, recursive=True))
        model.remove(source)
        return
    to = random.choice([path, random.choice([path, *model.live])])
    if isinstance(cluster.do(files.Move(source, to, replace=True))[0], Ok):
        model.move(source, to)


def check_restore(cluster, model, random, at_ms):
    top = any_path(random, (0, 0, 1, 2))
    to = random.choice([top, top, f"/copy{cluster.now_ms}"])
    outcome = (set(), set())
    with suppress(NotFound):
        result = restore(cluster, top, at_ms, to, limit=random.choice([1, 2, 5, 1000]))
        outcome = ({*result.created, *result.replaced}, set(result.skipped))
    assert outcome == model.restore(top, at_ms, to)
    check_tree(cluster, model)
    if outcome[0]:
        repeated = restore(cluster, top, at_ms, to)
        assert repeated.created == repeated.replaced == []
    if to != top:
        cluster.do(files.Remove(to, recursive=True))
        model.remove(to)


def check_tree(cluster, model):
    found = cluster.ask(files.Walk("/", deep=True)).items
    assert {f"/{each.name}": each.sha256 for each in found} == model.tree()


@pytest.mark.parametrize("with_moves", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 15))])
def test_restores_as_of_random_times_follow_the_model(cluster, seed, with_moves):
    cluster.keep_reader()
    random = Random(seed)
    model = Model(cluster)
    snapshots = {}
    for _ in range(150):
        snapshots[tick(cluster)] = model.tree()
        if random.random() < 0.8:
            change(cluster, model, random, with_moves=with_moves)
            continue
        at_ms = random.choice(list(snapshots))
        assert with_moves or model.tree_before(at_ms) == snapshots[at_ms]
        check_restore(cluster, model, random, at_ms)
        top = any_path(random, (0, 1))
        listed = [each.path for each in deleted(cluster, top, random.choice([1, 3, 1000]))]
        assert listed == sorted(path for path in model.deleted() if is_under(path, top))


def stored_tree(cluster):
    return {f"/{each.name}": each.sha256 for each in cluster.ask(files.Walk("/")).items if each.version}


def change_or_move(cluster, random, removed):
    """Also draws a mount's renames, and restores from the trash. Rejected commands change nothing."""
    fresh = any_path(random, (1, 2, 2, 3))
    known = [fresh, *stored_tree(cluster)]
    file = random.choice(known)
    source = random.choice([file, file.rpartition("/")[0] or file])
    to = random.choice([fresh, random.choice(known), random.choice(removed)])
    action = random.randrange(12)
    if action < 4:
        put(cluster, to, "".join(random.choices("abcdefgh", k=3)))
    elif action < 5:
        cluster.do(files.Remove(source, recursive=True))
        removed += [source, file, file.rpartition("/")[0] or file]
    elif action < 8:
        cluster.do(files.Move(source, to, replace=True))
    elif action < 11:
        cluster.do(inodes.RenameInode(path=source, to=to, replace=True))
    else:
        cluster.do(files.Restore(random.choice(removed), to=random.choice([None, fresh])))


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 30))])
def test_following_moves_finds_every_file_at_its_path_of_that_time(cluster, seed):
    cluster.keep_reader()
    random = Random(seed)
    snapshots = {}
    removed = ["/t/a"]
    for _ in range(40 if seed else 12):
        snapshots[tick(cluster)] = stored_tree(cluster)
        for _ in range(random.randrange(8)):  # These share a millisecond.
            change_or_move(cluster, random, removed)
        at_ms = random.choice(list(snapshots))
        top = any_path(random, (0, 1, 1, 2))
        to = random.choice([top, "/copy", "/copy"])
        then = {
            to + path.removeprefix(top): sha for path, sha in snapshots[at_ms].items() if is_under(path, top)
        }
        before = stored_tree(cluster)
        folders = [f"/{each.name}" for each in cluster.ask(files.Walk("/")).items if not each.version]
        blocked = {
            path for path in then if any(is_under(path, each) != is_under(each, path) for each in before)
        } | {path for path in then if any(is_under(each, path) for each in folders)}
        skipped = {}
        with suppress(NotFound):
            skipped = restore(
                cluster, top, at_ms, to, limit=random.choice([2, 1000]), follow_moves=True
            ).skipped
        assert skipped.keys() & then.keys() == blocked
        assert stored_tree(cluster) == before | {path: then[path] for path in then.keys() - blocked}
        cluster.do(files.Remove("/copy", recursive=True))
