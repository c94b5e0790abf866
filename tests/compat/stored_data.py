"""A dev cluster as a release left it: one member stopped, one killed, one behind, and a snapshot file."""

import hashlib
import json
import tarfile
import urllib.request
from io import BytesIO

PLACEHOLDER = b"@HOME@"
TEXT_FILES = ("*.json", "current")
BIG = bytes(range(256)) * 20_000
KEPT_TASK, KEPT_OUTPUT = "kept-output", "stored"
COMMANDS = (
    "task submit --wait -- echo done",
    "token create --role user --name program --policy unrestricted",
    "policy set team --write kv:team/ --read files:/docs",
    "policy limit team --cpu 2 --queued 10",
    "policy attach team user:reader",
    "task submit --name named --wait -- echo done",
    "ledger account create mint --floor -1000",
    "ledger account create lab",
    "ledger transfer mint lab 500 --id grant",
    "kv increment app/counter --by 7",
    "task defaults --on-disconnect pause",
    "fs set /docs --retained-quota 1GB",
    "backup status --max-age 36h",
    f"kv put app/large {'0123456789' * 500}",
    "kv increment app/expiring --ttl 250000000",
    "chat archive room",
    "chat reopen room",
    "token create --role user --name expiring --ttl 36500d --policy team",
    "fs set /docs --quota 1GB",
    "task defaults --keep-logs --preemptible",
    f"task submit --name {KEPT_TASK} --wait -- echo {KEPT_OUTPUT}",
    "fs mkdir /drafts",
    "fs mv /drafts /moved",
    "team create lab",
    "team add lab reader --reader",
    "token create --role user --name instrument --team lab",
    "fs cp /docs/note /lab/inbox/note",
    "user disable reader",
    "chat send room @reader",
    "chat edit room 1 edited",
    "fs cp -r /docs /copied",
    "task submit --name cancelled --label absent=yes -- true",
    "task cancel cancelled",
    "node drain n3 --reason maintenance",
)
RESULT_ORIGIN = "files/origins?path=/lab/counts/note&versions=[1]"
QUERIES = (
    "kv/list?prefix=app",
    "kv/list?prefix=lock/",
    "chat/history?room=room",
    "chat/search?text=second",
    "chat/rooms",
    "chat/unread?reader=reader",
    "chat/mentions?room=room&name=reader",
    "files/log?path=/docs/note",
    "files/content/docs/note?version=1",
    "files/content/docs/note",
    "files/content/docs/big",
    "files/content/copied/big",
    "files/content/lab/counts/note",
    "files/policy?path=/docs",
    RESULT_ORIGIN,
    "inodes/list?path=/docs",
    "tasks/list",
    "tasks/defaults",
    "access/users",
    "access/tokens",
    "access/policies",
    "access/teams?name=lab",
    "secrets/list",
    "ledger/history?name=lab",
    "cluster/backup",
)
COUNT_WORDS = 'wc -w < "$1" > "$RAFTOS_OUTPUT/$(basename "$1")"\n'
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
        if query.startswith("chat/unread"):
            for room in value["items"]:
                room.pop("revision", None)  # It is the cluster's too.
        return {name: field for name, field in value.items() if name != "revision"}


def update_counts(installation, home):
    """Bring the team's folder of results up to date; returns what the command reported."""
    script = home / "count.sh"
    script.write_text(COUNT_WORDS)
    options = ("--each-file", "/lab/inbox/*", "--output-to", "/lab/counts", "--update")
    done = installation.run("raftos", "run", script, *options, "--", "{}", home=home)
    return done.stderr.decode()


def write(release, home):
    """Fill a running cluster and end it; returns the expected answer to each query."""

    def cli(line, **options):
        return release.cli(*line.split(), home=home, **options)

    for line in ("kv put app/a 1", "kv put app/gone 1", "chat create room", "chat send room first"):
        cli(line)
    cli("fs put - /docs/note", stdin=b"first")
    cli("fs put - /docs/big", stdin=BIG)
    cli("user put reader --role viewer", stdin=b"a test password\n")
    cli(f"secret set {SECRET_NAME}", stdin=SECRET_VALUE.encode())
    for line in COMMANDS:
        cli(line)
    release.run("python", "-c", BOOK_SEATS, "1A", "1B", home=home)
    update_counts(release, home)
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
    cli("fs put - /docs/note", stdin=b"second")
    cli(f"snapshot save {home}/saved.snapshot")
    endpoints = [node["endpoint"] for node in json.loads(cli("dev status -o json"))["nodes"]]
    api = Api(home, sorted(endpoints).index(endpoints[0]))
    expected = {query: api.query(query) for query in QUERIES}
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
