"""Who may read and write what, and what is stored. It shares no code with the product.

A **space** is everything that one name owns: a user's or team's folder, keys, etcd keys, room and secrets.
"""

from __future__ import annotations

from dataclasses import dataclass, field

USERS = ("ann", "bob", "cy", "dee")
VIEWER = "vic"
TEAMS = ("lab", "ops")
PUBLIC = "pub"
"""A space that only policies grant."""
SUBFOLDER = "/lab/d"
"""A part of a team's folder that a policy grants."""
POLICIES = {
    "pub-read": ("read", PUBLIC),
    "pub-write": ("write", PUBLIC),
    "sub-read": ("read", SUBFOLDER),
    "sub-write": ("write", SUBFOLDER),
}


def folder_of(space):
    return f"/home/{space}" if space in {*USERS, VIEWER} else f"/{space}"


def space_of(path):
    return f"{path}/".removeprefix("/home").split("/")[1]


def is_under(path, folder):
    return f"{path}/".startswith(f"{folder}/")


@dataclass(eq=False)
class Principal:
    """A user, a program's token, or a team as the owner of work. A reused name is another principal."""

    name: str
    role: str = "user"
    has_home: bool = False
    ranks: dict[str, str] = field(default_factory=dict)
    policies: set[str] = field(default_factory=set)

    def may(self, mode, space, path=None):
        """Whether it may read or write in a space, or one of the space's files."""
        if self.role == "admin":
            return True
        if mode == "write" and self.role == "viewer":
            return False
        if self.has_home and space == self.name:
            return True
        rank = self.ranks.get(space)
        if rank in {"owner", "member"} or (rank == "reader" and mode == "read"):
            return True
        granted = [POLICIES[name] for name in self.policies]
        targets = [target for granted_mode, target in granted if granted_mode in {mode, "write"}]
        return space in targets or (path is not None and SUBFOLDER in targets and is_under(path, SUBFOLDER))

    def may_file(self, mode, path):
        return self.may(mode, space_of(path), path)

    def may_read_secrets(self, space):
        return self.role == "admin" or self.owns(space) or self.ranks.get(space) in {"owner", "member"}

    def owns(self, space):
        return self.has_home and space == self.name

    def manages(self, team):
        return self.role == "admin" or self.ranks.get(team) == "owner"


@dataclass(eq=False)
class Actor:
    """A credential: a login, a token, or that of a running task."""

    label: str
    principal: Principal
    token: str
    task: int | None = None


@dataclass
class Version:
    content: str
    retired_at: str | None = None


@dataclass(eq=False)
class File:
    path: str
    """Where it is, or was deleted."""
    versions: list[Version]
    predecessor: File | None = None
    """The file in a deleted folder whose history it continues."""
    is_in_folder: bool = False

    def history(self):
        """Return the contents of its versions, oldest first, each with the path to which it belongs."""
        earlier = self.predecessor.history() if self.predecessor else []
        return earlier + [(each.content, each.retired_at or self.path) for each in self.versions]


class Files:
    """The files with their retained versions. Nothing expires."""

    def __init__(self):
        self.live: dict[str, File] = {}
        self.trash: list[File] = []

    def under(self, top):
        return sorted(path for path in self.live if is_under(path, top))

    def last_deleted(self, path):
        return next((each for each in reversed(self.trash) if each.path == path), None)

    def content(self, path):
        return self.live[path].versions[-1].content

    def write(self, path, content):
        deleted = self.last_deleted(path)
        if path in self.live:
            self.live[path].versions[-1].retired_at = path
        elif deleted and not deleted.is_in_folder:
            self.trash.remove(deleted)
            self.live[path] = deleted
        else:
            self.live[path] = File(path, [], deleted)
        self.live[path].versions.append(Version(content))

    def remove(self, top):
        for path in self.under(top):
            self._retain(self.live.pop(path), top)

    def _retain(self, file, top):
        file.is_in_folder = file.path != top
        if not file.is_in_folder:
            file.versions[-1].retired_at = file.path
        self.trash.append(file)

    def move(self, top, to, *, leaves_copy):
        self.remove(to)
        for path in self.under(top):
            file = self.live.pop(path)
            if leaves_copy:
                versions = [Version(each.content, each.retired_at) for each in file.versions]
                self._retain(File(path, versions, file.predecessor), top)
            file.path = to + path.removeprefix(top)
            self.live[file.path] = file

    def purge(self, top):
        for file in [each for each in self.trash if is_under(each.path, top)]:
            self.trash.remove(file)
            file.versions = []
            file.predecessor = None
        for file in [*self.live.values(), *self.trash]:
            retired = [each for each in file.versions if each.retired_at]
            erased = [each for each in retired if is_under(file.path, top) or is_under(each.retired_at, top)]
            file.versions = [each for each in file.versions if each not in erased]
