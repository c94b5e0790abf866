"""Deletions of many things are audited with their target, and single ones are not."""

from raftos.member.auth.audit import Audit
from raftos.state.domains import etcd, files
from raftos.state.domains.files import purge
from tests.unit.api.restricted import run


def test_deleted_prefix_tree_and_room_are_named(tmp_path):
    async def scenario(api, admin):
        audit = Audit(api.member, {})
        await admin.files.put_many([("/d/a", b"x"), ("/d/b", b"x")])
        await admin.files.rm("/d/a")
        await admin.files.rm("/d", recursive=True)
        await admin.files.purge("/d")
        await admin.kv.put("a", b"x")
        await admin.kv.delete("a")
        await admin.kv.delete_prefix("config/")
        await admin.kv.delete_all()
        await admin.chat.create("general")
        await admin.chat.delete("general")
        for step in (etcd.Remove(b"a"), etcd.Remove(b"a/", b"a0")):
            await admin.files._core.command(etcd.Txn((etcd.Branch(success=(step,)),)), etcd.Done)
        await audit.flush()
        assert [(each.action, each.subject) for each in await admin.access.audit()] == [
            ("files.remove", "/d"),
            ("files.purge", "/d"),
            ("kv.delete_prefix", "config/*"),
            ("kv.delete_prefix", "*"),
            ("chat.delete", "general"),
            ("etcd.txn", "delete a/..a0"),
        ]

    run(tmp_path, scenario)


def test_purge_of_many_steps_has_one_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(purge, "STEP_ROWS", 1)

    async def scenario(api, admin):
        for name in "abc":
            await admin.files.put(f"/d/{name}", name.encode())
            await admin.files.rm(f"/d/{name}")
        subjects = []
        api.member.writes.on_audit(lambda _who, _address, _name, subject, _error: subjects.append(subject))
        progress = []
        await admin.files.purge("/d", progress=lambda *done: progress.append(done))
        assert subjects == ["/d"]
        assert (1, 3) in progress
        assert progress[-1] == (3, 3)
        await admin.files.purge("/d")
        assert subjects == ["/d", "/d"]

    run(tmp_path, scenario)


def test_cursor_does_not_hide_a_purge(tmp_path):
    async def scenario(api, admin):
        subjects = []
        api.member.writes.on_audit(lambda _who, _address, _name, subject, _error: subjects.append(subject))
        await admin.files.purge("/d")
        await admin._core.command(files.Purge("/other", after="/"), files.Purged)
        assert subjects == ["/d", "/other"]

    run(tmp_path, scenario)
