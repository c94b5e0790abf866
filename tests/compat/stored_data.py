"""A dev cluster as a release left it: one member stopped, one killed, one behind, and a snapshot file."""

import hashlib
import json
import tarfile
import urllib.request
from io import BytesIO

PLACEHOLDER = b"@HOME@"
TEXT_FILES = ("*.json", "current")
BIG = bytes(range(256)) * 20_000
QUERIES = (
    "kv/list?prefix=app",
    "kv/list?prefix=lock/",
    "chat/history?room=room",
    "chat/search?text=second",
    "chat/rooms",
)
LEVEL_2_QUERIES = (
    "files/log?path=/docs/note",
    "files/content/docs/note?version=1",
    "files/content/docs/note",
    "files/content/docs/big",
    "tasks/list",
    "access/users",
    "access/tokens",
)
LEVEL_5_COMMANDS = (
    "policy set team --write kv:team/ --read files:/docs",
    "policy limit team --cpu 2 --queued 10",
    "policy attach team user:reader",
    "task submit --name named --wait -- echo done",
    "ledger account create mint --floor -1000",
    "ledger account create lab",
    "ledger transfer mint lab 500 --id grant",
)
LEVEL_5_QUERIES = ("secrets/list", "access/policies", "ledger/history?name=lab")
LEVEL_6_COMMANDS = (
    "kv increment app/counter --by 7",
    "task defaults --on-disconnect pause",
    "fs set /docs --retained-quota 1GB",
    "backup status --max-age 36h",
)
LEVEL_6_QUERIES = ("tasks/defaults", "files/policy?path=/docs", "inodes/list?path=/docs", "cluster/backup")
LEVEL_7_COMMANDS = (
    f"kv put app/large {'0123456789' * 500}",
    "kv increment app/expiring --ttl 250000000",
    "chat archive room",
    "chat reopen room",
)
KEPT_TASK, KEPT_OUTPUT = "kept-output", "stored"
LEVEL_8_COMMANDS = (
    "token create --role user --name expiring --ttl 36500d",
    "fs set /docs --quota 1GB",
    "task defaults --keep-logs --preemptible",
    f"task submit --name {KEPT_TASK} --wait -- echo {KEPT_OUTPUT}",
)
LEVEL_10_COMMANDS = ("fs mkdir /drafts", "fs mv /drafts /moved", "user disable reader")
LEVEL_13_COMMANDS = (
    "chat send room @reader",
    "chat edit room 1 edited",
    "fs cp -r /docs /copied",
    "task submit --name cancelled --label absent=yes -- true",
    "task cancel cancelled",
    "node drain n3 --reason maintenance",
)
LEVEL_13_QUERIES = (
    "chat/unread?reader=reader",
    "chat/mentions?room=room&name=reader",
    "files/content/copied/big",
)
BOOK_SEATS = """
import sys
import raftos

class Seats(raftos.Replicated):
    taken: list[str] = []

    @raftos.command
    def book(self, seat: str) -> list[str]:
        self.taken.append(seat)
        return self.taken

with raftos.Client() as client:
    seats = client.replicated.open("seats", Seats)
    seats.book(sys.argv[1])
    client.replicated.snapshot(seats)
    print(*seats.book(sys.argv[2]))
"""
"""A program that books one seat before a snapshot and one after it, and prints all that are taken."""
SECRET_NAME, SECRET_VALUE = "db/password", "a test secret"


class Api:
    """Plain HTTP to one member of the dev cluster in a home; the same for every release."""

    def __init__(self, home, member=0):
        context = json.loads((home / "contexts.json").read_text())["contexts"]["dev"]
        self._url, self._token = sorted(context["endpoints"])[member], context["token"]

    def get(self, path):
        request = urllib.request.Request(self._url + path, headers={"Authorization": f"Bearer {self._token}"})  # noqa: S310
        with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310 - loopback
            return response.read()

    def query(self, query):
        body = self.get(f"/v1/{query}")
        if query.startswith("files/content/"):
            return hashlib.sha256(body).hexdigest()
        # A page's revision is the cluster's, and expiry dates move by the time the cluster was stopped.
        value = json.loads(
            body, object_hook=lambda fields: {k: v for k, v in fields.items() if k != "expires_ms"}
        )
        return {name: field for name, field in value.items() if name != "revision"}


def _commands_of(level):
    by_first_level = {8: LEVEL_8_COMMANDS, 10: LEVEL_10_COMMANDS, 13: LEVEL_13_COMMANDS}
    return [line for first, lines in by_first_level.items() if level >= first for line in lines]


def write(release, home):
    """Fill a running cluster and end it; returns the expected answer to each query."""

    def cli(line, **options):
        return release.cli(*line.split(), home=home, **options)

    routes = json.loads(Api(home).get("/openapi.json"))["paths"]
    has_files, has_level_5 = "/v1/files/log" in routes, "/v1/volumes/list" in routes
    has_level_6, has_level_7 = "/v1/inodes/list" in routes, "/v1/chat/reopen" in routes
    for line in ("kv put app/a 1", "kv put app/gone 1", "chat create room", "chat send room first"):
        cli(line)
    if has_files:
        cli("fs put - /docs/note", stdin=b"first")
        cli("fs put - /docs/big", stdin=BIG)
        cli("task submit --wait -- echo done")
        cli("user put reader --role viewer", stdin=b"a test password\n")
        cli("token create --role user --name program")
    if has_level_5:
        cli(f"secret set {SECRET_NAME}", stdin=SECRET_VALUE.encode())
        for line in LEVEL_5_COMMANDS + LEVEL_6_COMMANDS * has_level_6 + LEVEL_7_COMMANDS * has_level_7:
            cli(line)
    level = json.loads(Api(home).get("/v1/status")).get("level", 0)
    for line in _commands_of(level):
        cli(line)
    if level >= 10:
        release.run("python", "-c", BOOK_SEATS, "1A", "1B", home=home)
    cli("dev kill 3")
    for line in (
        "kv put app/a 2",
        "kv del app/gone",
        "kv put app/ttl 3 --ttl 250000000",
        "chat send room second",
    ):
        cli(line)
    cli("kv put app/binary -", stdin=bytes(range(256)))
    for maybe_rejected in (
        "kv put lock/plain 1",
        "kv del app/gone",
        "quota set unknown 1",
        "quota set kv.keys 99",
    ):
        cli(maybe_rejected, check=False)
    if has_files:
        cli("fs put - /docs/note", stdin=b"second")
    cli(f"snapshot save {home}/saved.snapshot")
    endpoints = [node["endpoint"] for node in json.loads(cli("dev status -o json"))["nodes"]]
    api = Api(home, sorted(endpoints).index(endpoints[0]))
    queries = QUERIES + LEVEL_2_QUERIES * has_files + LEVEL_5_QUERIES * has_level_5
    queries += LEVEL_6_QUERIES * has_level_6
    if level >= 13:
        queries += LEVEL_13_QUERIES
    expected = {query: api.query(query) for query in queries}
    cli("dev kill 2")
    cli("dev stop")
    return expected


def pack(home, file):
    with tarfile.open(file, "w:xz") as archive:
        for path in sorted(home.rglob("*")):
            if path.is_file() and (path.suffix != ".log" or path.parent.name == "journal"):
                content = path.read_bytes()
                if any(map(path.match, TEXT_FILES)):
                    content = content.replace(bytes(home), PLACEHOLDER)
                entry = tarfile.TarInfo(str(path.relative_to(home)))
                entry.size = len(content)
                archive.addfile(entry, BytesIO(content))


def unpack(file, home):
    with tarfile.open(file) as archive:
        for entry in archive:
            path, content = home / entry.name, archive.extractfile(entry).read()
            for folder in reversed(path.parents):
                folder.mkdir(mode=0o700, exist_ok=True)
            path.touch(mode=0o600)
            is_text = any(map(path.match, TEXT_FILES))
            path.write_bytes(content.replace(PLACEHOLDER, bytes(home)) if is_text else content)
