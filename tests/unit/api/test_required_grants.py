"""The exact grants that each request and event needs: they suffice, and none can be dropped or weakened."""

import time
from contextlib import closing
from functools import partial
from itertools import product
from types import SimpleNamespace

import msgspec
import pytest

from raftos.errors import Denied, NotFound
from raftos.levels import LEVEL
from raftos.member.policy import table
from raftos.member.policy.events import audience_of, check_watch
from raftos.member.policy.roles import rule_for
from raftos.rpc.base import Identity
from raftos.rpc.beacons import Announce, ListTopic
from raftos.scheduler.secrets import read_secrets
from raftos.state import db_files, storage
from raftos.state.domains import (
    agents,
    chat,
    etcd,
    files,
    inodes,
    kv,
    ledger,
    replicated,
    secrets,
    services,
    sessions,
    tasks,
    transfers,
    triggers,
    usage,
    volumes,
)
from raftos.state.domains.access import (
    USER_ROLES,
    CreateTeam,
    ListNamedFolders,
    ListTeams,
    Origin,
    PutUser,
)
from raftos.state.domains.access.grants import KINDS, Grants, compile_grants
from raftos.state.domains.tasks import Spec, Submit
from raftos.state.domains.tasks import pipeline_types as pipelines
from raftos.state.domains.tasks.result_types import ListResults
from raftos.state.domains.tasks.summaries import Summarize
from tests.unit.api.policy_checks import send, sent
from tests.unit.api.restricted import restricted_token, run
from tests.unit.enabling import enabled
from tests.unit.state.feeder import START_MS, Feeder
from tests.unit.state.files import claim, put

SPEC = tasks.Spec(("true",))
ANNS_TASK, BOBS_TASK = "2", "4"
UPLOAD, CLAIMED, UNKNOWN = b"u" * 16, b"c" * 16, b"n" * 16
A_TO_B, C_TO_D = ledger.Transfer("a", "b", 1, "held"), ledger.Transfer("c", "d", 1, "other")


def user(read="", write="", name="ann"):
    """A restricted user. Grants are separated by spaces."""
    compiled = (compile_grants(each.split(), name) for each in (f"{read} {write}", write))
    return Identity(name, "user", principal=f"user:{name}", grants=Grants(True, *compiled))


def txn(*steps):
    return etcd.Txn((etcd.Branch(success=steps),))


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    """A state in which ann owns a task and everything named `a`, and bob a task and everything named `b`."""
    with closing(Feeder(tmp_path_factory.mktemp("grants"))) as feeder:
        enabled(feeder.machine)
        for key, owner, task in (("a", "ann", ANNS_TASK), ("b", "bob", BOBS_TASK)):
            feeder.ok(PutUser(owner, "admin"))
            assert (
                feeder.ok(tasks.Submit(SPEC, key=key, owner=owner, origin=Origin(f"user:{owner}")))["id"]
                == task
            )
        labels, capacity = {agents.TMUX: "yes"}, {"cpu": 64_000, "memory": 64 << 30}
        feeder.ok(agents.Register(1, "id", "n1", capacity=capacity, labels=labels, level=LEVEL))
        running = tasks.Assignment("n1", (tasks.task_of(ANNS_TASK), tasks.task_of(BOBS_TASK)), True)
        feeder.ok(tasks.Assign(1, (running,)))
        feeder.ok(secrets.AddKey("key", {"fingerprint": b"key"}, None))
        feeder.ok(ledger.OpenAccount("revenue", origin=Origin("cluster")))
        feeder.ok(usage.SetPrices("revenue"))
        for name, owner in (("a", "ann"), ("b", "bob")):
            origin = Origin(f"user:{owner}")
            feeder.ok(services.PutService(name, SPEC, volumes={name: ""}, origin=origin))
            feeder.ok(triggers.PutTrigger(name, SPEC, triggers.TriggerSource(alarm="CORRUPT"), origin=origin))
            feeder.ok(ledger.OpenAccount(name, floor=-9, origin=origin))
            feeder.ok(usage.SetBudget(origin.principal, name))
            feeder.ok(sessions.OpenSession(unenforced=True, owner=owner, origin=origin))
            feeder.ok(transfers.StartTransfer("export", "", f"/{name}.tar", "n1", owner=owner, origin=origin))
            feeder.ok(secrets.Store(name, "key", b"1", b"value"))
            feeder.ok(chat.Create(name))
            feeder.ok(chat.Post(name, owner, "hello"))
            feeder.ok(replicated.CreateInstance(name, 1, "layout", 0, b""))
            put(feeder, f"/top/{name}/file", name)
        feeder.ok(ledger.PlaceHold(A_TO_B, origin=Origin("user:ann")))
        feeder.ok(CreateTeam("lab", ("bob",)))
        feeder.ok(PutUser("cid", "user"))
        feeder.ok(files.Begin(UPLOAD, "/a"))
        claim(feeder, CLAIMED, "c")
        feeder.do(*(etcd.Grant(lease, 60) for lease in (1, 2, 3)))
        feeder.ok(txn(etcd.Put(b"a", lease=1), etcd.Put(b"b", lease=1), etcd.Put(b"c", lease=2)))
        with closing(storage.connect_reader(db_files.current_file(feeder.folder))) as connection:
            yield connection


def passes(check, *arguments):
    try:
        check(*arguments)
    except (Denied, NotFound):
        return False
    return True


def assert_needs(db, request, read, write, name=None):
    assert passes(send, db, user(read, write), request, name), (name, request)
    unrelated = " ".join(f"{kind}:/z" for kind in KINDS)
    for grant in read.split():
        without = user(read.replace(grant, ""), f"{write} {unrelated}")
        assert not passes(send, db, without, request, name), (name, request, grant)
    for grant in write.split():
        read_only = user(f"{read} {grant}", write.replace(grant, unrelated))
        assert not passes(send, db, read_only, request, name), (name, request, grant)


ONE_RESOURCE = [
    ("kv", "key", "kv:/a", "get", "put increment delete touch"),
    ("kv", "prefix", "kv:/a", "", "delete_prefix"),
    ("kv", "name", "kv:lock//a", "", "lock renew unlock"),
    ("chat", "room", "chat:/a", "history markers mark", "create archive post edit redact retain delete"),
    ("files", "path", "files:/a", "open log policy warm", "commit begin mkdir loosen remove"),
    ("files", "path", "files:/a", "retained rules", "set_attributes set_tags set_rules"),
    ("chat", "room", "chat:/a", "", "reopen"),
    ("inodes", "path", "files:/a", "", "change mkdir save unlink lock"),
    ("chunks", "path", "files:/a", "replicas", "group"),
    ("ledger", "name", "ledger:/a", "balance history contract", "open"),
    ("contracts", "name", "ledger:/a", "", "deploy"),
    ("replicated", "name", "kv:/a", "records snapshot", "create append upgrade store_snapshot rewind remove"),
    ("replicated", "name", "kv:/a", "snapshots", "adopt_checksum seal"),
    ("secrets", "name", "secret:/a", "get", "set remove"),
    ("services", "name", "service:/a", "show instances history stats", "stop remove"),
    ("services", "name", "service:/a tasks", "", "put scale rollback restart"),
    ("triggers", "name", "trigger:/a", "show", "pause remove"),
    ("triggers", "name", "trigger:/a tasks", "", "put resume fire"),
    ("sessions", "name", "tasks", "", "open"),
]


@pytest.mark.parametrize(("domain", "field", "grants", "reads", "writes"), ONE_RESOURCE)
def test_request_for_one_resource(db, domain, field, grants, reads, writes):
    request = SimpleNamespace(**{field: "/a"})
    for method in reads.split():
        assert_needs(db, request, grants, "", f"{domain}.{method}")
    for method in writes.split():
        assert_needs(db, request, "", grants, f"{domain}.{method}")


BUNDLE = tuple(files.Bundled(path, 0, 1, "") for path in ("/a", "/b"))
KV_TXN = kv.Txn((kv.TxnPut("a", b""), kv.TxnDelete("b")), (kv.Compare("c", 1), kv.Compare("d", 1)))
REQUESTS = {
    "move": (files.Move("/a", "/b"), "", "files:/a files:/b"),
    "copy": (files.Copy("/a", "/b"), "files:/a", "files:/b"),
    "copy-many": (files.CopyMany((files.CopyItem("/a", "/b"),)), "files:/a", "files:/b"),
    "restore": (files.Restore("/a"), "", "files:/a"),
    "restore-many": (files.RestoreMany((files.RestoreItem("/a", "/b", 0, 1, 1),)), "", "files:/a files:/b"),
    "plan-moved": (files.PlanMoved("/a", 1, "/b", place="/c"), "files:/a files:/b files:/c", ""),
    "moves": (files.ListMoves("/a", 1), "files:/a", ""),
    "plan-restore": (files.PlanRestore("/a", 1, "/b"), "files:/a files:/b", ""),
    "deleted": (files.ListDeleted("/a"), "files:/a", ""),
    "restore-to": (files.Restore("/a", to="/b"), "", "files:/a files:/b"),
    "bundle": (files.CommitMany(UNKNOWN, BUNDLE), "", "files:/a files:/b"),
    "put-many": (SimpleNamespace(files=BUNDLE), "", "files:/a files:/b", "files.put_many"),
    "rename": (inodes.RenameInode(path="/a", to="/b"), "", "files:/a files:/b"),
    "write": (SimpleNamespace(save=inodes.SaveInode(path="/a")), "", "files:/a", "inodes.write"),
    "lookup": (inodes.LookupInode("/top/a/file"), "files:/top/a/file", ""),
    "inodes": (inodes.ListInodes("/top/a"), "files:/top/a", ""),
    "export": (transfers.StartTransfer("export", "a", "/a"), "", "files:/a tasks"),
    "import": (transfers.StartTransfer("import", "a", "/a"), "files:/a", "tasks"),
    "move-volume": (transfers.StartTransfer("move", "a", "", "n1"), "", "tasks"),
    "begun": (files.Begun(UPLOAD), "files:/a", ""),
    "part": (files.Part(UPLOAD, 1, UNKNOWN, 1), "", "files:/a"),
    "join": (files.Join(UPLOAD, (1,)), "", "files:/a"),
    "abandon": (files.Abandon(UPLOAD), "", "files:/a"),
    "stat": (files.Stat("/top/a/file"), "files:/top/a/file", ""),
    "list": (files.List("/top/a"), "files:/top/a", ""),
    "walk": (files.Walk("/top/a"), "files:/top/a", ""),
    "kv-txn": (KV_TXN, "kv:c kv:d", "kv:a kv:b"),
    "kv-list": (kv.List("a"), "kv:a", ""),
    "search": (chat.Search(text="word", room="a"), "chat:a", ""),
    "mentions": (chat.Mentions("a", "ann"), "chat:a", ""),
    "post many": (chat.PostMany("a", "ann", ("x",)), "", "chat:a"),
    "presence": (ListTopic("chat/a"), "chat:a", "", "beacons"),
    "announce": (Announce("chat/a", "ann", state="", ttl_ms=1), "", "chat:a", "beacons.announce"),
    "transfers": (ledger.PostTransfers((A_TO_B, C_TO_D)), "ledger:b ledger:d", "ledger:a ledger:c"),
    "hold": (ledger.PlaceHold(A_TO_B), "ledger:b", "ledger:a"),
    "settle": (ledger.SettleHold("a", "held"), "ledger:a", "ledger:b"),
    "release": (ledger.ReleaseHold("a", "held"), "", "ledger:a"),
    "blocks": (ledger.ListBlocks(), "ledger:", ""),
    "call": (SimpleNamespace(name="b", payment=A_TO_B), "", "ledger:a ledger:b", "contracts.call"),
    "range": (etcd.Range(b"a"), "etcd:a", ""),
    "compact": (etcd.Compact(1), "", "compact"),
    "renew": (etcd.Renew(1), "", "etcd:a etcd:b"),
    "revoke": (etcd.Revoke(1), "", "etcd:a etcd:b"),
    "lease": (etcd.ShowLease(1), "etcd:a etcd:b", ""),
    "leases": (txn(etcd.Put(b"a", lease=1), etcd.Put(b"b", lease=2)), "", "etcd:a etcd:b etcd:c"),
    "submit": (tasks.Submit(SPEC), "", "tasks"),
}


@pytest.mark.parametrize("case", REQUESTS)
def test_request_needs_each_grant(db, case):
    assert_needs(db, *REQUESTS[case])


@pytest.mark.parametrize("part", ["compare", "success", "failure"])
def test_every_part_of_an_etcd_transaction_is_checked(db, part):
    cases = [
        ((etcd.Find(b"a"), etcd.Put(b"b"), etcd.Remove(b"c")), "etcd:a", "etcd:b etcd:c"),
        ((etcd.Put(b"c", lease=1),), "", "etcd:a etcd:b etcd:c"),
    ]
    if part == "compare":
        cases = [((etcd.Compare(b"a"), etcd.Compare(b"b")), "etcd:a etcd:b", "")]
    parents = [(), *((etcd.Branch(**{side: (etcd.Nested(1),)}),) for side in ("success", "failure"))]
    for parent, (steps, read, write) in product(parents, cases):
        assert_needs(db, etcd.Txn((*parent, etcd.Branch(**{part: steps}))), read, write)


def test_etcd_range_must_lie_inside_one_grant(db):
    inside = [(b"b/", b""), (b"b/", b"b0"), (b"b/x", b"b/\xff"), (b"d/", b"d0"), (b"\xc3\xa9", b"\xc3\xaa")]
    outside = [(b"b/", end) for end in (b"\0", b"b0\0", b"b1", b"d0")]
    outside += [(b"b", b""), (b"b0", b""), (b"ab/", b""), (b"b", b"b0"), (b"\0", b"\0"), (b"\xe9", b"")]
    who = user(write="etcd:b/ etcd:d/ etcd:\u00e9")
    for key, end in inside + outside:
        compare = etcd.Txn((etcd.Branch((etcd.Compare(key, range_end=end),)),))
        for request in (etcd.Range(key, end), txn(etcd.Find(key, end)), txn(etcd.Remove(key, end)), compare):
            assert passes(send, db, who, request) == ((key, end) in inside), request
            assert passes(send, db, user(write="etcd:"), request), request


def test_lease_without_keys_needs_any_etcd_write_grant(db):
    for request in (etcd.Grant(4, 60), etcd.Renew(3), etcd.Revoke(3)):
        assert passes(send, db, user(write="etcd:z"), request)
        assert not passes(send, db, user("etcd:", "kv:"), request)


def test_requests_that_no_grant_allows(db):
    who = user(write="files:/ chat:* etcd: service: tasks")
    names = "files.claim files.claim_many files.chunks files.segment files.needed files.check files.verify"
    for name in f"{names} chunks.lacking chunks.store etcd.changes services.sign_client unknown".split():
        assert not passes(rule_for, who, name), name
        assert passes(rule_for, Identity("ann", "user"), name), name
    assert not passes(send, db, who, ListTopic("a"), "beacons")
    assert not passes(send, db, who, files.Begun(CLAIMED))
    assert passes(send, db, who, files.Abandon(UNKNOWN))


def test_check_of_references_needs_the_grants_of_a_submission(db):
    assert_needs(db, tasks.CheckReferences("a"), "", "tasks chat:a")


def test_pipelines_need_their_owner_and_their_folder(db):
    own = pipelines.Pipeline("/top/a", "job", "user:ann")
    for request in (
        pipelines.BeginRun(own),
        pipelines.ClaimItems(own, 1, pipelines.SharedRecipe(), (pipelines.ItemClaim("a"),)),
        pipelines.ListRecords(own),
        pipelines.ListUnrecorded(own),
    ):
        assert_needs(db, request, "", "tasks files:/top/a")
        assert not passes(send, db, user(write="tasks files:/top/a", name="bob"), request)
    assert_needs(db, ListResults(own), "files:/top/a", "")
    assert not passes(send, db, user(write="tasks files:/top/a", name="bob"), ListResults(own))
    assert_needs(db, pipelines.FindWriters("/top/a", ("file",)), "files:/top/a", "")
    assert_needs(db, files.FindOrigins("/top/a/file", (1,)), "files:/top/a/file", "")
    assert passes(send, db, user(), pipelines.CompareVariables(ANNS_TASK))
    assert not passes(send, db, user(), pipelines.CompareVariables(BOBS_TASK))


def test_tasks_sessions_and_volumes_need_their_owner(db):
    reads = "tasks.show tasks.definition tasks.logs tasks.cancel sessions.show sessions.read"
    writes = "tasks.extend tasks.retry sessions.extend sessions.connect sessions.write jobs.prepare_copy"
    for name in f"{reads} sessions.disconnect {writes}".split():
        assert_needs(db, tasks.Show(ANNS_TASK), "", "tasks" if name in writes.split() else "", name)
        for other in ("bob", "new"):
            assert not passes(send, db, user(write="tasks", name=other), tasks.Show(ANNS_TASK), name), name
    for request in (
        tasks.Submit(SPEC, key="a"),
        tasks.Submit(SPEC, after=(ANNS_TASK,)),
        volumes.RemoveVolume("a"),
        transfers.StartTransfer("move", "a", "", "n1"),
    ):
        assert passes(send, db, user(write="tasks"), request)
        assert not passes(send, db, user(write="tasks", name="bob"), request)
    # In the state, bob is an admin. Other users have keys of their own.
    assert passes(send, db, user(write="tasks", name="new"), tasks.Submit(SPEC, key="a"))
    assert not passes(send, db, user(write="tasks"), tasks.Submit(SPEC, after=(ANNS_TASK, BOBS_TASK)))


def test_lists_show_only_readable_or_own_items(db):
    who = user("service:a trigger:a ledger:a files:/a etcd:a etcd:c chat:a secret:a kv:a")
    other = user(name="new")
    for query, field, expected in (
        (services.ListServices(), "name", "a"),
        (services.ReadCatalog(), "name", "a"),
        (triggers.ListTriggers(), "name", "a"),
        (ledger.ListAccounts(), "name", "a"),
        (volumes.ListVolumes(), "name", "a"),
        (files.Uploads(), "path", "/a"),
        (chat.Rooms(), "room", "a"),
        (chat.Unread("bob"), "room", "a"),
        (secrets.List(), "name", "a"),
        (replicated.ListInstances(), "name", "a"),
        (tasks.List(), "owner", "ann"),
        (tasks.ListSubmissions(), "owner", "ann"),
        (sessions.ListSessions(), "owner", "ann"),
        (transfers.ListTransfers(), "owner", "ann"),
        (usage.ListBudgets(), "account", "a"),
        (usage.GetUsage(now_ms=START_MS + 1), "principal", "user:ann"),
    ):
        assert {getattr(each, field) for each in send(db, who, query).items} == {expected}, query
        assert not send(db, other, query).items, query
    assert send(db, who, etcd.ListLeases()).ids == [2]
    assert [sum(send(db, each, Summarize()).states.values()) for each in (who, other)] == [2, 0]
    [upload] = send(db, who, files.Uploads()).items
    assert_needs(db, files.Parts(upload.content), "files:/a", "")


def test_lost_instances_are_those_of_readable_services(db, monkeypatch):
    instance = send(db, user(write="tasks"), tasks.List()).items[0]
    found = services.LostInstances([msgspec.structs.replace(instance, name=name) for name in "ab"])
    monkeypatch.setattr("raftos.state.domains.services.lost.list_lost", lambda *_: found)
    heir = user("service:a", name="new")
    assert [each.name for each in send(db, heir, services.ListLostInstances()).items] == ["a"]


def test_contents_and_purges_need_their_path(db):
    path = "/top/a/file"
    content = send(db, user("files:/top"), inodes.LookupInode(path)).inode.content
    for kind in (inodes.OpenContent, inodes.GetLayout):
        assert_needs(db, kind(path, content), f"files:{path}", "")
        assert not passes(send, db, user("files:/top/b"), kind("/top/b/file", content))
    for who, expected in ((user(write="files:/top"), True), (user("files:/top", "files:/z"), False)):
        operator = Identity("ann", "operator", grants=who.grants)
        assert passes(send, db, operator, files.Purge(path)) == expected


def test_teams_are_listed_only_for_their_members(db):
    assert send(db, user("kv:"), ListTeams()).items == []


def test_named_folders_are_listed_only_for_their_readers(db):
    assert send(db, user("files:/home/ci"), ListNamedFolders()).items == []
    for grant in ("files:/home/cid", "files:/home/cid/part"):
        assert [each.path for each in send(db, user(grant), ListNamedFolders()).items] == ["/home/cid"]
    homes = {each.path for each in send(db, user("files:/home"), ListNamedFolders()).items}
    assert {"/home/bob", "/home/cid"} <= homes
    assert "/lab" not in homes


def test_every_request_with_a_rule_has_a_case(db, monkeypatch):
    sent.clear()
    for row in ONE_RESOURCE:
        test_request_for_one_resource(db, *row)
    for case in REQUESTS:
        test_request_needs_each_grant(db, case)
    test_lease_without_keys_needs_any_etcd_write_grant(db)
    test_check_of_references_needs_the_grants_of_a_submission(db)
    test_pipelines_need_their_owner_and_their_folder(db)
    test_tasks_sessions_and_volumes_need_their_owner(db)
    test_lists_show_only_readable_or_own_items(db)
    test_lost_instances_are_those_of_readable_services(db, monkeypatch)
    test_contents_and_purges_need_their_path(db)
    test_teams_are_listed_only_for_their_members(db)
    test_named_folders_are_listed_only_for_their_readers(db)
    assert {name for name, request in table.REQUESTS.items() if any(request.rule)} - sent == set()


def test_paths_above_a_grant_reveal_only_granted_files(db):
    who = user("files:/top/a files:/top/b/file/below")
    above, inside = (send(db, who, files.Stat(path)) for path in ("/top", "/top/a"))
    assert above.files == 1
    assert above.size_bytes == files.CHUNK_BYTES
    assert send(db, who, files.Stat("/top/b")).files == 0
    assert [each.size_bytes for each in send(db, who, files.List("/")).items] == [files.CHUNK_BYTES]
    assert inside.files == 1
    assert inside.size_bytes == files.CHUNK_BYTES
    assert not passes(send, db, who, files.Stat("/top/b/file"))
    assert not send(db, who, files.List("/top/b")).items
    assert [each.name for each in send(db, who, files.Walk("/top")).items] == ["a/file"]


def test_secret_needs_a_grant_and_must_be_in_scope():
    for role, granted, named, expected in (
        ("operator", (), None, [False, False]),
        ("user", ("secret:a",), None, [True, True]),
        ("admin", ("secret:",), frozenset({"ab"}), [True, False]),
        ("admin", ("secret:",), frozenset({"a"}), [False, False]),
        ("admin", ("secret:",), frozenset(), [False, False]),
        ("user", (), frozenset({"ab"}), [False, False]),
    ):
        who = Identity("ann", role, grants=Grants(False, granted, granted, named_secrets=named))
        request = SimpleNamespace(name="ab")
        assert [passes(send, None, who, request, f"secrets.{each}") for each in ("get", "set")] == expected
        assert bool(who.grants.prefixes("read", "secret", "ab")) == expected[0]


def test_narrower_grants_do_not_read_all_of_wider_ones():
    for wide, narrow in (
        (Grants(), user("kv:").grants),
        (Grants(read=("secret:a",)), Grants()),
        (user("kv:a").grants, user("kv:ab").grants),
        (user("kv:a kv:b").grants, user("kv:a").grants),
    ):
        assert wide.reads_all_of(narrow)
        assert not narrow.reads_all_of(wide)


def test_user_variable_matches_nothing_without_a_user():
    assert compile_grants(["kv:{user}", "kv:a"], None) == ("kv:a",)


def seen(db, who, event):
    return audience_of(who, lambda read: read(db))(event)


@pytest.mark.parametrize(
    ("domain", "field", "grant", "names"),
    [
        ("kv", "key", "kv:/a", "written deleted"),
        ("kv", "name", "kv:lock//a", "locked unlocked"),
        ("chat", "room", "chat:/a", "created archived changed deleted trimmed posted edited redacted marked"),
        ("files", "path", "files:/a", "written removed made"),
        ("replicated", "name", "kv:/a", "appended reset"),
        ("secrets", "name", "secret:/a", "written removed"),
        ("services", "name", "service:/a", "changed"),
        ("triggers", "name", "trigger:/a", "changed"),
        ("ledger", "name", "ledger:/a", "changed"),
        ("usage", "account", "ledger:/a", "budget_changed"),
    ],
)
def test_event_needs_a_read_grant(db, domain, field, grant, names):
    who = user(grant)
    for name, (subject, is_granted) in product(names.split(), [("/a", True), ("/b", False)]):
        event = {"type": f"{domain}.{name}", field: subject}
        assert seen(db, who, event) == (event if is_granted else None)
        assert seen(db, Identity("ann", "operator"), event) == (None if domain == "secrets" else event)
        for selection in ((subject, None), ("", subject)):
            assert passes(check_watch, who.grants, frozenset({event["type"]}), *selection) == is_granted


def test_file_events_hide_chunks_and_the_unreadable_side_of_a_move(db):
    for name in ("stored", "released", "purged", "placed", "unknown"):
        assert seen(db, user("files:/"), {"type": f"files.{name}"}) is None
    moved = {"type": "files.moved", "path": "/a", "to": "/b", "kind": "file"}
    for grants, kind, expected in (
        ("files:/a files:/b", "file", moved),
        ("files:/a", "file", {"type": "files.removed", "path": "/a", "kind": "file"}),
        ("files:/b", "file", {"type": "files.written", "path": "/b", "version": 0}),
        ("files:/b", "folder", {"type": "files.made", "path": "/b"}),
        ("files:/c", "file", None),
    ):
        assert seen(db, user(grants), moved | {"kind": kind}) == expected


def test_task_events_show_only_own_tasks(db):
    for name in ("tasks.submitted", "tasks.released", "tasks.returned", "tasks.ended", "sessions.extended"):
        event = {"type": name, "id": ANNS_TASK}
        assert [seen(db, user(name=each), event) for each in ("ann", "bob")] == [event, None]
    for name in ("tasks.assigned", "tasks.started", "tasks.stopping"):
        event = {"type": name, "tasks": [BOBS_TASK, ANNS_TASK], "attempts": [7, 8]}
        assert seen(db, user(), event) == {"type": name, "tasks": [ANNS_TASK], "attempts": [8]}
        assert seen(db, user(name="new"), event) is None


def test_grant_that_a_lagging_member_learns_during_the_check_counts(tmp_path):
    async def scenario(api, admin):
        await admin.secrets.set("db/key", "value")
        token = await restricted_token(admin, write=["tasks"])
        deadline = time.monotonic() + 30
        earlier = await api.member.authorizer.identify(token.token, deadline)
        await admin.access.set_policy("team", read=["secret:db/"], write=["tasks"])
        command = Submit(Spec(argv=("true",), secrets={"KEY": "db/key"}))
        [outcome] = await api.member.submit(earlier, [(None, command)], deadline)
        assert isinstance(outcome, bytes), outcome

    run(tmp_path, scenario)


def test_task_reads_secrets_only_within_the_role_limit_of_its_origin(tmp_path):
    async def scenario(api, admin):
        await admin.secrets.set("key", "value")
        await api.member.submit_own(PutUser("ann", "admin"), time.monotonic() + 30)
        spec = Spec(("true",), secrets={"KEY": "key"})
        for limit in (None, *USER_ROLES):
            read = partial(read_secrets, api.member, spec, Origin("user:ann", limit))
            assert passes(api.member.read_now, read) == (limit in {None, "admin"}), limit

    run(tmp_path, scenario)
