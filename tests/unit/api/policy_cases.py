"""The data and the requests of `test_policy_markers.py`.

Everything outside the grants has `hidden` in its name, or MARKER in its name or value. Requests never contain
MARKER, and none of them may change the state.
"""

from base64 import b64encode
from typing import Any, NamedTuple

MARKER = "zebramarker"
GRANTS = ["kv:own/", "kv:lock/own/", "etcd:own/", "files:/shared/own", "chat:own", "secret:own/", "tasks"]

# These names extend a granted name, so they also catch a wrong prefix match.
KEY, LOCK, ROOM, FOLDER = "own-hidden/key", "own-hidden", "own-hidden", "/shared/own-hidden"
FILE, OWN_FILE = f"{FOLDER}/file", "/shared/own/file"
CROSSINGS = ((FILE, OWN_FILE), (OWN_FILE, FILE))
FILES = {
    FILE: MARKER,
    f"/shared/{MARKER}": MARKER,
    f"/{MARKER}/file": MARKER,
    "/hidden/file": MARKER,
    OWN_FILE: "own",
}
UPLOAD, NEW_UPLOAD, HASH, SHA256, LEASE = "u" * 16, "n" * 16, "h" * 32, "0" * 64, 424242424242
TASK, CONTENT = "$TASK", "$CONTENT"
"""Replaced by the ids of the hidden task and of the hidden multipart upload."""
SPEC = {"argv": ["true"]}
PIPELINE = {"path": "/shared/own", "name": "job", "principal": "cluster"}


def etcd_put(key, **fields):
    return {"type": "put", "key": key, **fields}


TRANSFER = {"debit": "own-hidden", "credit": MARKER, "amount": 1, "id": "held"}
CLASS = {"name": KEY, "version": 1, "layout": "a", "data": MARKER}
SEED = [
    ("replicated.create", {**CLASS, "state_bytes": 1}),
    ("replicated.append", CLASS),
    *(("ledger.open", {"name": name, "floor": -9}) for name in ("own-hidden", MARKER)),
    ("ledger.hold", {"transfer": TRANSFER}),
    ("kv.put", {"key": KEY, "value": MARKER}),
    ("kv.put", {"key": MARKER, "value": MARKER}),
    ("kv.put", {"key": "own/key", "value": "own"}),
    ("kv.lock", {"name": LOCK, "holder": MARKER, "ttl_ms": 3_600_000}),
    ("chat.create", {"room": "own"}),
    ("chat.create", {"room": ROOM}),
    ("chat.post", {"room": ROOM, "sender": "ann", "text": f"word {MARKER}"}),
    ("chat.mark", {"room": ROOM, "reader": MARKER, "sequence": 1}),
    ("beacons.announce", {"topic": f"chat/{ROOM}", "name": MARKER, "state": "", "ttl_ms": 60_000}),
    ("files.mkdir", {"path": f"/shared/own-{MARKER}"}),
    ("files.move", {"path": f"/shared/own-{MARKER}", "to": "/shared/own/moved"}),
    ("files.move", {"path": "/shared/own/moved", "to": f"/shared/own-{MARKER}"}),
    ("files.mkdir", {"path": FOLDER}),
    ("files.begin", {"upload": UPLOAD, "path": f"{FOLDER}/{MARKER}"}),
    ("etcd.grant", {"id": LEASE, "ttl_s": 3600}),
    ("etcd.txn", {"branches": [{"success": [etcd_put(KEY, value=MARKER), etcd_put(MARKER, lease=LEASE)]}]}),
    ("triggers.put", {"name": "hidden", "spec": {"argv": [MARKER]}, "source": {"alarm": "CORRUPT"}}),
    ("secrets.set", {"name": "hidden", "value": MARKER}),
    ("services.put", {"name": "own-hidden", "spec": {"argv": [MARKER]}, "volumes": {"hidden": ""}}),
    (
        "services.put",
        {"name": MARKER, "spec": {**SPEC, "ports": ["http"]}, "settings": {"routes": [{"host": MARKER}]}},
    ),
    ("tasks.submit", {"spec": {"argv": ["echo", MARKER]}, "key": "hidden"}),
]
"""Sent by an admin whose name is MARKER."""


class Case(NamedTuple):
    name: str
    fields: dict[str, Any]
    status: int


def denied(name, /, **fields):
    return Case(name, fields, 403)


def absent(name, /, **fields):
    """Fails as if the resource did not exist."""
    return Case(name, fields, 404)


def filtered(name, /, **fields):
    """Succeeds, without anything hidden in its response."""
    return Case(name, fields, 200)


CASES = [
    *map(
        filtered, ["whoami", "status", "history", "leader", "quota.list", "cluster.members", "cluster.show"]
    ),
    *map(filtered, ["cluster.seed", "members.list", "members.removed", "agents.list"]),
    filtered("login.grants"),
    filtered("access.teams"),
    filtered("access.named_folders"),
    absent("access.add_member", team="none", user="x"),
    absent("access.remove_member", team="none", user="x"),
    absent("access.create_team_token", team="none", id="x", hash="0" * 64, name="x"),
    absent("access.rotate_team_token", id="x", secret_id="y", hash="0" * 64, overlap_ms=0),
    absent("access.revoke_team_token", id="x"),
    absent("access.revoke_personal_token", id="x"),
    absent("access.rotate_personal_token", id="x", secret_id="y", hash="0" * 64, overlap_ms=0),
    filtered("members.get", name="n1"),
    filtered("agents.get", name="worker"),
    # Keys and locks
    denied("kv.get", key=KEY),
    denied("kv.put", key=KEY, value="x"),
    denied("kv.delete", key=KEY),
    denied("kv.increment", key=KEY),
    denied("kv.touch", key=KEY, ttl_ms=1),
    denied("kv.delete_prefix", prefix="own"),
    denied("kv.txn", writes=[{"op": "delete", "key": "own/key"}, {"op": "delete", "key": KEY}]),
    denied("kv.txn", writes=[{"op": "delete", "key": "own/key"}], compare=[{"key": KEY, "version": 1}]),
    denied("kv.lock", name=LOCK, holder="x", ttl_ms=1),
    denied("kv.renew", name=LOCK, token=1, ttl_ms=1),
    denied("kv.unlock", name=LOCK, token=1),
    denied("kv.list", prefix=KEY),
    filtered("kv.list"),
    filtered("kv.list", prefix="lock/"),
    # Chat
    *(denied(f"chat.{verb}", room=ROOM) for verb in ("create", "archive", "history", "markers")),
    denied("chat.post", room=ROOM, sender="ann", text="x"),
    denied("chat.post_many", room=ROOM, sender="ann", texts=["x"]),
    denied("chat.edit", room=ROOM, sender="ann", text="x", sequence=1),
    denied("chat.redact", room=ROOM, sender="ann", sequence=1),
    denied("chat.mark", room=ROOM, reader="ann", sequence=1),
    denied("chat.search", room=ROOM, text="word"),
    filtered("chat.search", text="word"),
    filtered("chat.rooms"),
    filtered("chat.unread", reader="bob"),
    denied("chat.mentions", room=ROOM, name="ann"),
    denied("beacons", topic=f"chat/{ROOM}"),
    denied("beacons", topic="own"),
    denied("beacons.announce", topic=f"chat/{ROOM}", name="ann", state="", ttl_ms=1),
    # Files
    *(denied(f"files.{verb}", path=FILE) for verb in ("open", "log", "policy", "stat", "remove", "restore")),
    *(denied(f"files.{verb}", path=FOLDER) for verb in ("list", "walk", "mkdir", "loosen", "set_attributes")),
    *(denied(f"files.{verb}", path=FILE, to=OWN_FILE) for verb in ("move", "copy", "restore")),
    *(denied(f"files.{verb}", path=OWN_FILE, to=FILE) for verb in ("move", "copy", "restore")),
    denied("files.copy_many", items=[{"path": OWN_FILE, "to": OWN_FILE}, {"path": FILE, "to": OWN_FILE}]),
    denied("files.copy_many", items=[{"path": OWN_FILE, "to": OWN_FILE}, {"path": OWN_FILE, "to": FILE}]),
    *(filtered(f"files.{verb}", path=path) for verb in ("list", "walk", "stat") for path in ("/", "/shared")),
    *map(filtered, ["files.uploads", "files.groups", "files.stores"]),
    filtered("files.get_many", paths=[FILE, OWN_FILE]),
    filtered("files.walk", prefix=f"{FOLDER[1:]}/"),
    denied("files.remove", path="/shared", recursive=True),
    denied("files.commit", upload=NEW_UPLOAD, path=FILE, size_bytes=1, sha256=SHA256),
    denied(
        "files.commit_many",
        upload=NEW_UPLOAD,
        files=[
            {"path": path, "chunk": chunk, "size_bytes": 1, "sha256": SHA256}
            for chunk, path in enumerate([OWN_FILE, FILE])
        ],
    ),
    denied("files.begin", upload=NEW_UPLOAD, path=FILE),
    denied("files.begun", upload=UPLOAD),
    denied("files.abandon", upload=UPLOAD),
    denied("files.part", whole=UPLOAD, number=1, upload=NEW_UPLOAD, size_bytes=1),
    denied("files.join", upload=UPLOAD, parts=[1]),
    denied("files.parts", content=CONTENT),
    denied("files.claim", upload=NEW_UPLOAD, number=0, group=2, hashes=[HASH], size_bytes=1),
    denied("files.claim_many", upload=NEW_UPLOAD, group=2, hashes=[HASH], sizes=[1]),
    denied("files.chunks", group=2),
    denied("files.segment", content=CONTENT),
    denied("files.needed", hashes=HASH),
    denied("files.check"),
    denied("files.verify"),
    denied("files.purge", path=FOLDER),
    denied("files.deleted", path=FOLDER),
    denied("files.moves", path=FOLDER, at_ms=1),
    *(denied("files.plan_moved", path=path, place=place, at_ms=1) for path, place in CROSSINGS),
    *(denied("files.plan_restore", path=path, to=to, at_ms=1) for path, to in CROSSINGS),
    *(
        denied(
            "files.restore_many", items=[{"path": path, "to": to, "deletion": 0, "subject": 1, "version": 1}]
        )
        for path, to in CROSSINGS
    ),
    denied("files.retained", path=FOLDER),
    denied("files.set_tags", path=FILE, tags={}),
    denied("files.rules", path="/shared"),
    denied("files.set_rules", path="/shared", lifecycle=[{"id": "a", "prefix": "", "days": 1}]),
    *(
        denied(f"inodes.{verb}", path=FILE)
        for verb in ("change", "mkdir", "save", "unlink", "lookup", "list")
    ),
    *(denied(f"inodes.{verb}", path=FILE, content=1) for verb in ("open", "layout")),
    *(filtered(f"inodes.{verb}", path=path) for verb in ("lookup", "list") for path in ("/", "/shared")),
    denied("inodes.rename", path=FILE, to=OWN_FILE),
    denied("inodes.rename", path=OWN_FILE, to=FILE),
    denied("inodes.lock", path=FILE, holder="h"),
    denied("inodes.write", save={"type": "inodes.save", "path": FILE}),
    denied("chunks.group", path=FILE),
    denied("chunks.replicas", path=FILE),
    denied(
        "files.put_many",
        files=[{"path": each, "content": "x", "sha256": SHA256} for each in (OWN_FILE, FILE)],
    ),
    denied("files.warm", path=FILE),
    denied("chunks.lacking", group=2, hashes=[HASH]),
    denied("chunks.store", group=2, contents=["x"]),
    # etcd
    denied("etcd.range", key=KEY),
    denied("etcd.range", key="own/", range_end="zz"),
    denied("etcd.txn", branches=[{"compare": [{"key": KEY}]}]),
    denied(
        "etcd.txn", branches=[{"failure": [{"type": "nested", "branch": 1}]}, {"failure": [etcd_put(KEY)]}]
    ),
    denied("etcd.txn", branches=[{"success": [etcd_put("own/key", lease=LEASE)]}]),
    *(denied(f"etcd.{verb}", id=LEASE) for verb in ("renew", "revoke", "lease")),
    Case("etcd.grant", {"id": LEASE, "ttl_s": 2}, 409),
    denied("etcd.changes", since=1),
    denied("etcd.compact", revision=1),
    filtered("etcd.leases"),
    # Replicated classes
    denied("replicated.create", **CLASS, state_bytes=1),
    denied("replicated.append", **CLASS),
    denied("replicated.upgrade", **CLASS, next_layout="b"),
    denied(
        "replicated.store_snapshot",
        name=KEY,
        epoch=1,
        number=1,
        digest="a",
        state_bytes=1,
        part=0,
        parts=1,
        data="",
    ),
    denied("replicated.rewind", name=KEY, epoch=1, number=0, last=1),
    denied("replicated.remove", name=KEY),
    denied("replicated.records", name=KEY),
    denied("replicated.snapshot", name=KEY),
    denied("replicated.snapshots", name=KEY),
    denied("replicated.adopt_checksum", name=KEY, epoch=1, version=1, checksum={"value": "1:a", "parts": {}}),
    denied("replicated.seal", name=KEY, epoch=1, seal={"number": 1, "digest": "a"}, previous=0),
    filtered("replicated.list"),
    # Secrets
    denied("triggers.put", name="hidden", spec=SPEC, source={"cron": "@yearly"}),
    *(denied(f"triggers.{verb}", name="hidden") for verb in ("pause", "resume", "fire", "remove", "show")),
    filtered("triggers.list"),
    denied("definitions.compare", command={"type": "services.put", "name": "hidden", "spec": SPEC}),
    denied("secrets.get", name="hidden"),
    denied("secrets.set", name="hidden", value="x"),
    denied("secrets.remove", name="hidden"),
    filtered("secrets.list"),
    # The ledger and usage
    *(denied(f"ledger.{verb}", name="own-hidden") for verb in ("open", "balance", "history", "contract")),
    *(denied(f"ledger.{verb}", debit="own-hidden", id="held") for verb in ("settle", "release")),
    denied("ledger.transfer", transfers=[TRANSFER]),
    denied("ledger.hold", transfer=TRANSFER),
    denied("ledger.blocks"),
    denied("contracts.deploy", name="own-hidden", source=""),
    denied("contracts.call", name="own-hidden", function="f", id="1"),
    *map(filtered, ["ledger.accounts", "ledger.head", "usage.report", "usage.budgets"]),
    # Services
    *(
        denied(f"services.{verb}", name="own-hidden")
        for verb in ("show", "instances", "history", "stats", "rollback", "stop", "remove")
    ),
    denied("services.put", name="own-hidden", spec=SPEC),
    denied("services.restart", name="own-hidden"),
    filtered("volumes.list"),
    filtered("transfers.list"),
    Case("transfers.start", {"kind": "move", "volume": "hidden", "path": "", "node": "n1"}, 404),
    Case("volumes.remove", {"name": "hidden"}, 404),
    denied("services.scale", name="own-hidden", replicas=2),
    *(filtered(f"services.{verb}") for verb in ("list", "lost", "catalog", "prometheus", "traefik")),
    denied("services.sign_client", public_key=""),
    # Tasks
    *(absent(f"tasks.{verb}", id=TASK) for verb in ("show", "definition", "logs", "cancel", "retry")),
    absent("tasks.logs", id=TASK, node="n1", attempt=1, relayed=True),
    absent("sessions.show", id=TASK),
    absent("sessions.extend", id=TASK, duration_ms=1000),
    *(absent(f"sessions.{verb}", id=TASK, stream="s") for verb in ("connect", "read", "write", "disconnect")),
    filtered("sessions.list"),
    Case("sessions.open", {"needs": {"gpu": 99}}, 409),
    absent("tasks.extend", id=TASK, count=1),
    absent("tasks.submit", spec=SPEC, after=[TASK]),
    *map(filtered, ["tasks.list", "tasks.submissions", "tasks.summary"]),
    filtered("tasks.list", id=TASK),
    filtered("tasks.defaults"),
    denied("tasks.check_references", notify=ROOM),
    *(denied(f"tasks.{name}", pipeline=PIPELINE) for name in ("begin_run", "records", "unrecorded_results")),
    denied("flows.states"),  # It lists the keys of flows, for which this policy has no grant.
    denied("tasks.results", pipeline=PIPELINE),
    absent("jobs.prepare_copy", id=TASK, spec=SPEC),
    denied("tasks.claim_items", pipeline=PIPELINE, as_of=1, recipe={}, items=[{"item": "a"}]),
    denied("tasks.writers", path=FOLDER, names=["file"]),
    denied("files.origins", path=FILE, versions=[1]),
    absent("tasks.compare_variables", id=TASK),
    filtered("cluster.backup"),
    filtered("tasks.reservations", node="worker"),
]


def base64(text):
    return b64encode(text.encode()).decode()


_HIDDEN, _OPEN_ENDED = {"key": base64(KEY)}, {"key": base64("own/"), "range_end": base64("\0")}
ETCD_CASES = [
    *(denied(name, **keys) for name in ("kv/range", "kv/deleterange") for keys in (_HIDDEN, _OPEN_ENDED)),
    *(denied("watch", create_request={**keys, "start_revision": 1}) for keys in (_HIDDEN, _OPEN_ENDED)),
    denied("kv/put", **_HIDDEN),
    denied("kv/txn", failure=[{"request_txn": {"success": [{"request_range": _HIDDEN}]}}]),
    denied("kv/compaction", revision=1),
    *(
        denied(name, name=base64(KEY.rpartition("/")[0]))
        for name in ("lock/lock", "election/campaign", "election/leader", "election/observe")
    ),
    denied("lock/unlock", **_HIDDEN),
    *(denied(f"election/{verb}", leader={**_HIDDEN, "rev": 1}) for verb in ("proclaim", "resign")),
    filtered("auth/status"),
    Case("lease/grant", {"ID": LEASE, "TTL": 2}, 412),
    denied("lease/keepalive", ID=LEASE),
    *(
        denied(f"{group}/{verb}", ID=LEASE)
        for group in ("lease", "kv/lease")
        for verb in ("revoke", "timetolive")
    ),
    *map(
        filtered,
        ["lease/leases", "kv/lease/leases", "maintenance/alarm", "maintenance/status", "cluster/member/list"],
    ),
]
