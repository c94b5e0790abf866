"""A move neither shares nor erases a file's past."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftos.errors import Conflict, NotFound, TooLarge
from raftos.mount.store import Store
from raftos.state.domains import files, inodes
from raftos.state.domains.files import trash_copy
from raftos.state.domains.files.conditions import content_of
from raftos.state.domains.files.queries import due
from tests.unit.api.credentials import agreed
from tests.unit.api.restricted import client_of, run

DRAFT = b"confidential"


@asynccontextmanager
async def people(api, admin, policies=("personal", "lab")):
    """`ann` and `bob` share `/lab`, and each has a home."""
    await admin.access.set_policy("lab", write=["files:/lab"])
    await admin.files.mkdir("/lab")
    ann = await admin.access.create_token("user", name="ann", policies=list(policies))
    bob = await admin.access.create_token("user", name="bob", policies=["personal", "lab"])
    async with client_of(api, ann.token) as as_ann, client_of(api, bob.token) as as_bob:
        yield SimpleNamespace(ann=as_ann, bob=as_bob, bob_token=bob.token)


async def move(client, path, to):
    await client.files.mv(path, to)


async def rename(client, path, to):
    await client.files.mkdir(to.rpartition("/")[0])
    await Store(client._core).submit(inodes.RenameInode(path=path, to=to, replace=True))


async def delete_and_restore(client, path, to):
    await client.files.rm(path, recursive=True)
    await client.files.restore(path, to=to)


async def overwrite(_client):
    pass


async def delete_file(client):
    await client.files.rm("/home/ann/d/r")


async def delete_folder(client):
    await client.files.rm("/home/ann/d", recursive=True)


@pytest.mark.slow
@pytest.mark.parametrize("retire", [overwrite, delete_file, delete_folder])
@pytest.mark.parametrize(
    ("mover", "suffix"), [(move, "/r"), (move, ""), (rename, "/r"), (rename, ""), (delete_and_restore, "")]
)
def test_destination_gets_no_draft(tmp_path, retire, mover, suffix):
    async def scenario(api, admin):
        async with people(api, admin) as team:
            ann, bob = team.ann, team.bob
            await ann.files.put("/home/ann/d/r", DRAFT)
            content = content_of(await ann.files.condition("/home/ann/d/r"))
            draft_ms = (await ann.files.log("/home/ann/d/r"))[0].modified_ms
            await asyncio.sleep(0.01)  # A restore as of a time needs a millisecond between the versions.
            await retire(ann)
            clean = await ann.files.put("/home/ann/d/r", b"clean")
            await mover(ann, f"/home/ann/d{suffix}", f"/lab/d{suffix}")
            file = (await Store(admin._core).lookup("/lab/d/r")).inode

            assert await ann.files.cat("/lab/d/r", version=1) == DRAFT
            assert await bob.files.cat("/lab/d/r") == b"clean"
            assert [each.version for each in await bob.files.log("/lab/d/r")] == [clean.version]
            for request in (
                bob.files.cat("/lab/d/r", version=1),
                bob.files.restore("/lab/d/r", version=1),
                bob.files.restore("/lab/d/r", version=1, to="/home/bob/r"),
                bob._core.command(files.Copy("/lab/d/r", "/home/bob/r", 1), files.Written),
                bob._core.query(inodes.OpenContent("/lab/d/r", content), files.Opened),
                bob._core.query(inodes.GetLayout("/lab/d/r", content), inodes.ChunkLayout),
            ):
                with pytest.raises(NotFound):
                    await request
            for query in ("version=1", f"content={content}"):
                target = f"/v1/files/content/lab/d/r?{query}"
                assert (await api.get(target, authorization=f"Bearer {team.bob_token}")).status == 404

            plan = files.PlanRestore("/lab/d", draft_ms + 1, "/home/bob/d")
            assert not any(each.version for each in (await bob._core.query(plan, files.RestorePlan)).items)
            items = [
                each for each in (await admin._core.query(plan, files.RestorePlan)).items if each.version
            ]
            items.append(files.RestoreItem("/lab/d/r", "/home/bob/r", 0, file.number, 1))
            restored = await bob._core.command(files.RestoreMany(tuple(items)), files.RestoreOutcomes)
            assert "ok" not in restored.outcomes

    run(tmp_path, scenario)


def test_later_grant_shares_no_past(tmp_path):
    async def scenario(api, admin):
        await admin.files.put("/project/private/r", DRAFT)
        await admin.files.put("/project/private/r", b"clean")
        await admin.files.mv("/project/private/r", "/project/public/r")
        await admin.files.put("/project/public/r", b"newer")
        await admin.access.set_policy("public", read=["files:/project/public"])
        token = await admin.access.create_token("viewer", name="guest", policies=["public"])
        async with client_of(api, token.token) as guest:
            assert [each.version for each in await guest.files.log("/project/public/r")] == [3, 2]
            assert await guest.files.cat("/project/public/r", version=2) == b"clean"

    run(tmp_path, scenario)


def test_draft_that_outlasts_the_newer_versions_stays_hidden(tmp_path):
    async def scenario(api, admin):
        async with people(api, admin) as team:
            await admin.files.set("/lab", keep_s=0)
            await team.ann.files.put("/home/ann/r", DRAFT)
            await team.ann.files.put("/home/ann/r", b"clean")
            await team.ann.files.mv("/home/ann/r", "/lab/r")
            await team.bob.files.rm("/lab/r")
            for command in api.member.read_now(lambda db: due(db, api.member.consensus.cluster_time_ms())):
                await agreed(api, command)

            assert [each.version async for each in admin.files.deleted("/lab")] == [1]
            assert [each async for each in team.bob.files.deleted("/lab")] == []
            with pytest.raises(NotFound):
                await team.bob.files.restore("/lab/r")

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("policies", [("personal", "lab"), ("unrestricted",)])
@pytest.mark.parametrize(
    ("mover", "path"),
    [
        (move, "/lab/d/r"),
        (move, "/lab/d"),
        (move, "/lab"),
        (rename, "/lab/d/r"),
        (rename, "/lab/d"),
        (delete_and_restore, "/lab/d"),
    ],
)
def test_purge_at_home_leaves_the_source_restorable(tmp_path, mover, path, policies):
    async def scenario(api, admin):
        async with people(api, admin, policies) as team:
            ann, bob = team.ann, team.bob
            await bob.files.put("/lab/d/r", b"first")
            await bob.files.put("/lab/d/r", b"second")
            await mover(ann, path, "/home/ann/taken")
            await ann.files.rm("/home/ann/taken", recursive=True)
            await ann.files.purge("/home/ann")

            assert [each.path async for each in bob.files.deleted("/lab")] == ["/lab/d/r"]
            await bob.files.restore(path)
            assert await bob.files.cat("/lab/d/r") == b"second"
            assert await bob.files.cat("/lab/d/r", version=1) == b"first"

    run(tmp_path, scenario)


def test_rename_over_a_file_at_home_leaves_the_source_restorable(tmp_path):
    async def scenario(api, admin):
        async with people(api, admin) as team:
            await team.bob.files.put("/lab/r", b"only")
            await team.ann.files.put("/home/ann/r", b"own")
            await rename(team.ann, "/lab/r", "/home/ann/r")
            await team.ann.files.put("/home/ann/r", b"other")
            await team.ann.files.purge("/home/ann")
            await team.bob.files.restore("/lab/r")
            assert await team.bob.files.cat("/lab/r") == b"only"

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("policies", "path", "to", "is_copied"),
    [
        (("personal", "lab"), "/lab/a/r", "/lab/b/r", False),
        (("personal", "lab"), "/lab/a/r", "/lab/scratch/r", True),
        (("personal", "lab"), "/home/ann/r", "/lab/r", False),
        (("unrestricted",), "/lab/r", "/other/r", True),
        (("unrestricted",), "/home/bob/r", "/home/cy/r", True),
        (("unrestricted",), "/incoming/r", "/other/r", False),
        (("unrestricted",), "/incoming/r", "/home/ann/r", True),
    ],
)
def test_which_moves_leave_a_copy(tmp_path, policies, path, to, is_copied):
    async def scenario(api, admin):
        async with people(api, admin, policies) as team:
            await team.ann._core.command(files.Mkdir("/lab/scratch", keep_ms=0), files.Status)
            await admin.files.put(path, b"x")
            await team.ann.files.mv(path, to)
            assert [each.path async for each in admin.files.deleted("/")] == ([path] if is_copied else [])

    run(tmp_path, scenario)


def test_move_that_is_too_large_changes_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(trash_copy, "MAX_COPIED_VERSIONS", 2)

    async def scenario(api, admin):
        async with people(api, admin) as team:
            for content in (b"1", b"2", b"3"):
                await team.bob.files.put("/lab/d/r", content)
            await team.ann.files.mkdir("/home/ann/empty")
            for mover, to in ((move, "/home/ann/d"), (rename, "/home/ann/empty")):
                with pytest.raises(TooLarge, match="fs cp -r"):
                    await mover(team.ann, "/lab/d", to)
            assert await team.bob.files.cat("/lab/d/r") == b"3"
            assert [each.name async for each in team.ann.files.ls("/home/ann")] == ["empty"]

    run(tmp_path, scenario)


def test_purge_of_the_source_erases_the_drafts_that_were_moved(tmp_path):
    async def scenario(api, admin):
        async with people(api, admin) as team:
            await team.ann.files.put("/home/ann/r", DRAFT)
            await team.ann.files.put("/home/ann/r", b"clean")
            await team.ann.files.mv("/home/ann/r", "/lab/r")
            await team.bob.files.put("/lab/r", b"newer")
            assert await team.ann.files.retained_bytes("/home/ann") == len(DRAFT)
            assert (await team.ann.files.purge("/home/ann")).size_bytes == len(DRAFT)
            assert [each.version for each in await admin.files.log("/lab/r")] == [3, 2]

    run(tmp_path, scenario)


@pytest.mark.parametrize("policy", ["personal", "unrestricted"])
def test_owner_leaves_a_copy_only_when_a_file_leaves_the_team(tmp_path, policy):
    async def scenario(api, admin):
        await admin.access.put_user("ann", "user", password="secret", policies=[policy])
        await admin.teams.create("lab", owners=["ann"])
        async with client_of(api, (await admin.access.login("ann", "secret")).token) as ann:
            for name, to in (("kept", "/lab/d/kept"), ("taken", "/home/ann/taken")):
                await ann.files.put(f"/lab/{name}", b"x")
                await ann.files.mv(f"/lab/{name}", to)
            assert [each.path async for each in ann.files.deleted("/lab")] == ["/lab/taken"]

    run(tmp_path, scenario)


def test_moved_drafts_count_as_the_data_of_a_name(tmp_path):
    async def scenario(_api, admin):
        await admin.files.put("/lab/r", DRAFT)
        await admin.files.put("/lab/r", b"clean")
        await admin.files.mv("/lab/r", "/public/r")
        with pytest.raises(Conflict, match="--adopt"):
            await admin.teams.create("lab")
        await admin.files.purge("/lab")
        await admin.teams.create("lab")

    run(tmp_path, scenario)
