"""Random reads and writes by random actors, each compared with the model."""

from __future__ import annotations

import json
import re
from collections import Counter
from hashlib import sha256
from itertools import count

from tests.unit.api.harness import TOKEN
from tests.unit.teams.model import PUBLIC, TEAMS, Actor, Files, Principal, folder_of, space_of

OK = 0
NOT_FOUND = 3
CONFLICT = 4
DENIED = 6


class DataSteps:
    def __init__(self, world, random):
        self.world = world
        self.random = random
        self.admin = Actor("admin", Principal("admin", "admin"), TOKEN)
        self.actors = [self.admin]
        self.spaces = [PUBLIC]
        self.files = Files()
        self.values = {"kv": {}, "etcd": {}, "secret": {}}
        """The one key, etcd key and secret of each space."""
        self.messages = {}
        self.log = []
        self.outcomes = Counter()
        """How often each kind of request was allowed, and how often denied."""
        self._numbers = count()

    def new_text(self):
        return f"text{next(self._numbers)}"

    def run(self, actor, *arguments, expect=OK, stdin=""):
        """Run a command, assert its exit code, and return its output."""
        self.log.append(f"{actor.label}: raftos {' '.join(arguments)}")
        result = self.world.cli(actor.token, *arguments, stdin=stdin)
        assert result.exit_code == expect, result.stderr
        return result.stdout

    def attempt(self, actor, is_allowed, *arguments, stdin=""):
        """Run a command that must succeed or be denied, and return which."""
        self.run(actor, *arguments, expect=OK if is_allowed else DENIED, stdin=stdin)
        self.outcomes[" ".join(arguments[:2]), is_allowed] += 1
        return is_allowed

    def items(self, actor, *arguments):
        return [json.loads(line) for line in self.run(actor, *arguments, "-o", "jsonl").splitlines()]

    def s3(self, actor, is_allowed, method, target, body=b"", headers=None):
        self.log.append(f"{actor.label}: S3 {method} {target} {headers or ''}")
        response = self.world.s3(actor.token, method, target, body, headers)
        assert response.status in ({200, 204} if is_allowed else {403}), response.body
        self.outcomes[f"s3 {method}", is_allowed] += 1
        return response.body.decode()

    def draw_actor(self, is_entitled, *, has_s3_keys=False):
        """Draw an actor. Most are outsiders to a given space, so this favours those who are not."""
        actors = [each for each in self.actors if not (has_s3_keys and (each.task or each is self.admin))]
        entitled = [each for each in actors if is_entitled(each.principal) and each is not self.admin]
        return self.random.choice(entitled if entitled and self.random.random() < 0.6 else actors)

    def draw_space(self):
        teams = [each for each in self.spaces if each in TEAMS]
        return self.random.choice(self.spaces + 2 * teams)

    def draw_path(self):
        return f"{folder_of(self.draw_space())}/{self.random.choice('de')}/{self.random.choice('xy')}"

    def draw_live_path(self):
        if not self.files.live:
            self.put_file(self.admin, self.draw_path())
        return self.random.choice(sorted(self.files.live))

    # Files

    def put_file(self, actor, path):
        text = self.new_text()
        if self.attempt(actor, actor.principal.may_file("write", path), "fs", "put", "-", path, stdin=text):
            self.files.write(path, text)

    def write_file(self):
        path = self.random.choice([self.draw_path, self.draw_live_path])()
        self.put_file(self.draw_actor(lambda each: each.may_file("write", path)), path)

    def remove_file(self):
        path = self.draw_live_path()
        path = self.random.choice([path, path.rpartition("/")[0]])
        actor = self.draw_actor(lambda each: each.may_file("write", path))
        if self.attempt(actor, actor.principal.may_file("write", path), "fs", "rm", "-r", path):
            self.files.remove(path)

    def move_file(self):
        path = self.draw_live_path()
        self.put_file(self.admin, path)  # So that the file has a past.
        actor = self.draw_actor(lambda each: each.may_file("write", path))
        principal = actor.principal
        targets = [self.draw_path() for _ in range(8)]
        to = max(
            targets, key=lambda each: (principal.may_file("write", each), space_of(each) != space_of(path))
        )
        folder, to_folder = (each.rpartition("/")[0] for each in (path, to))
        if self.random.random() < 0.5 and not self.files.under(to_folder):
            self.world.cli(TOKEN, "fs", "rm", to_folder)  # `mv` would move into an empty folder.
            path, to = folder, to_folder
        if path == to:
            return
        is_allowed = principal.may_file("write", path) and principal.may_file("write", to)
        if self.attempt(actor, is_allowed, "fs", "mv", "--force", path, to):
            is_shared = principal.role == "user" and not principal.owns(space_of(path))
            self.files.move(path, to, leaves_copy=is_shared and space_of(path) != space_of(to))
            moved = self.random.choice(self.files.under(to))
            readers = [each for each in self.actors if each.principal.may_file("read", moved)]
            outsiders = [each for each in readers if not each.principal.may_file("read", path)]
            self.compare_history(self.random.choice(outsiders or readers), moved)

    def restore_file(self):
        paths = sorted({each.path for each in self.files.trash} - self.files.live.keys())
        if not paths:
            return
        path = self.random.choice(paths)
        actor = self.draw_actor(lambda each: each.may_file("write", path))
        content, _ = self.files.last_deleted(path).history()[-1]
        if self.attempt(actor, actor.principal.may_file("write", path), "fs", "restore", path):
            self.files.write(path, content)

    def purge_folder(self):
        space = self.draw_space()
        actor = self.draw_actor(lambda each: each.may("write", space))
        principal = actor.principal
        is_own = principal.role != "viewer" and (principal.owns(space) or principal.manages(space))
        if self.attempt(actor, is_own and not actor.task, "fs", "purge", "--yes", folder_of(space)):
            self.files.purge(folder_of(space))

    def read_history(self):
        deleted = [each.path for each in self.files.trash]
        path = self.random.choice([self.draw_live_path(), *deleted[-2:]])
        self.compare_history(self.draw_actor(lambda each: each.may_file("read", path)), path)

    def compare_history(self, actor, path):
        if not actor.principal.may_file("read", path):
            self.attempt(actor, False, "fs", "log", path)
            return
        history = (self.files.live.get(path) or self.files.last_deleted(path)).history()
        stored = [each for each in self.items(self.admin, "fs", "log", path) if not each["deleted"]][::-1]
        assert [each["sha256"] for each in stored] == [
            sha256(text.encode()).hexdigest() for text, _ in history
        ]
        listed = [each["version"] for each in self.items(actor, "fs", "log", path)]
        for kept, (text, place) in list(zip(stored, history, strict=True))[-4:]:
            is_readable = actor.principal.may_file("read", place)
            assert (kept["version"] in listed) == is_readable
            command = ("fs", "cat", path, "--version", str(kept["version"]))
            output = self.run(actor, *command, expect=OK if is_readable else NOT_FOUND)
            assert output == (text if is_readable else "")
            self.outcomes["fs cat --version", is_readable] += 1

    def search_files(self):
        actor = self.random.choice(self.actors)
        expected = {path for path in self.files.live if actor.principal.may_file("read", path)}
        assert {each["path"] for each in self.items(actor, "fs", "find", "/", "--type", "file")} == expected

    # S3

    def write_object(self):
        path = self.draw_path()
        actor = self.draw_actor(lambda each: each.may_file("write", path), has_s3_keys=True)
        is_allowed = actor.principal.may_file("write", path)
        if path in self.files.live and self.random.random() < 0.5:
            self.s3(actor, is_allowed, "DELETE", path)
            if is_allowed:
                self.files.remove(path)
            return
        source = self.draw_live_path()
        text = self.new_text()
        if source != path and self.random.random() < 0.3:
            text = self.files.content(source)
            is_allowed = is_allowed and actor.principal.may_file("read", source)
            self.s3(actor, is_allowed, "PUT", path, headers={"x-amz-copy-source": source})
        else:
            self.s3(actor, is_allowed, "PUT", path, text.encode())
        if is_allowed:
            self.files.write(path, text)

    def read_object(self):
        path = self.draw_live_path()
        actor = self.draw_actor(lambda each: each.may_file("read", path), has_s3_keys=True)
        is_allowed = actor.principal.may_file("read", path)
        assert (self.s3(actor, is_allowed, "GET", path) == self.files.content(path)) == is_allowed
        bucket = "/" + path.split("/")[1]
        expected = [each for each in self.files.under(bucket) if actor.principal.may_file("read", each)]
        listing = self.world.s3(actor.token, "GET", f"{bucket}?list-type=2").body.decode()
        assert [f"{bucket}/{key}" for key in re.findall("<Key>([^<]*[^/])</Key>", listing)] == expected

    # Keys, secrets and chat

    def use_key(self):
        space = self.draw_space()
        actor = self.draw_actor(lambda each: each.may("read", space))
        keys = self.values["kv"]
        text = self.new_text()
        if self.attempt(actor, actor.principal.may("write", space), "kv", "put", f"{space}/k", text):
            keys[space] = text
        readable = {f"{each}/k": keys[each] for each in keys if actor.principal.may("read", each)}
        assert {each["key"]: each["value"] for each in self.items(actor, "kv", "ls")} == readable

    def use_etcd(self):
        space = self.draw_space()
        actor = self.draw_actor(lambda each: each.may("read", space))
        keys = self.values["etcd"]
        text = self.new_text()
        self.log.append(f"{actor.label}: etcd in /{space}/")
        is_allowed, found = self.world.etcd(actor.token, "kv/range", key=f"/{space}/", range_end=f"/{space}0")
        assert is_allowed == actor.principal.may("read", space)
        assert found == ([keys[space]] if is_allowed and space in keys else [])
        is_written, _ = self.world.etcd(actor.token, "kv/put", key=f"/{space}/k", value=text)
        assert is_written == actor.principal.may("write", space)
        self.outcomes["etcd", is_written] += 1
        if is_written:
            keys[space] = text

    def use_secret(self):
        space = self.draw_space()
        actor = self.draw_actor(lambda each: each.may("read", space))
        secrets = self.values["secret"]
        # A task gets only the secrets that it names, and these name none.
        may_read = actor.principal.may_read_secrets(space) and not actor.task
        if space in secrets:
            output = self.run(
                actor, "secret", "get", "--raw", f"{space}/s", expect=OK if may_read else DENIED
            )
            assert output == (secrets[space] if may_read else "")
        text = self.new_text()
        is_allowed = may_read and actor.principal.role != "viewer"
        if self.attempt(actor, is_allowed, "secret", "set", f"{space}/s", text):
            secrets[space] = text

    def use_chat(self):
        space = self.draw_space()
        actor = self.draw_actor(lambda each: each.may("read", space))
        is_allowed = actor.principal.may("write", space)
        room = f"{space}--room"
        if space not in self.messages and self.attempt(actor, is_allowed, "chat", "create", room):
            self.messages[space] = []
        text = f"note {self.new_text()}"
        if space in self.messages and self.attempt(actor, is_allowed, "chat", "send", room, text):
            self.messages[space].append(text)
        readable = [each for each in self.messages if actor.principal.may("read", each)]
        found = self.items(actor, "chat", "search", "note", "--limit", "100")
        assert sorted(each["text"] for each in found) == sorted(
            text for each in readable for text in self.messages[each]
        )

    def read_events(self):
        actor = self.random.choice(self.actors)
        command = ("events", "--since", "0", "--topic", "kv", "--topic", "chat", "--topic", "files")
        shown = self.items(actor, *command)
        assert all(_may_see(actor.principal, event) for event in shown)
        for event in self.items(self.admin, *command):
            if event["type"] in {"kv.written", "chat.posted", "files.written", "files.moved"}:
                assert (event in shown) == _may_see(actor.principal, event), event


def _may_see(principal, event):
    """Whether a principal may read all that an event names."""
    if "key" in event:
        return principal.may("read", event["key"].partition("/")[0])
    if "room" in event:
        return principal.may("read", event["room"].partition("--")[0])
    paths = [event[field] for field in ("path", "to") if field in event]
    return principal.role == "admin" or bool(
        paths and all(principal.may_file("read", each) for each in paths)
    )
