"""A running client reads its token file again when its token is rejected."""

import asyncio
from unittest.mock import patch

import pytest

from raftos.client import contexts
from raftos.client.http import token_file
from raftos.errors import Unauthorized
from tests.unit.api.restricted import client_of, run


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("RAFTOS_TOKEN_FILE", str(tmp_path / "token"))
    return tmp_path / "token"


@pytest.mark.slow
@pytest.mark.parametrize("overlap_s", [0, 0.2])
def test_calls_and_watches_continue_while_the_file_is_rewritten(tmp_path, file, overlap_s):
    async def scenario(api, admin):
        async def count():
            done = 0
            while not finished.is_set():
                await client.kv.increment("count")
                await client.access.whoami()
                await client.files.put("/large", bytes(200_000))
                done += 1
            return done

        made = await admin.access.create_token("user", policies=["unrestricted"])
        file.write_text(made.token)
        finished = asyncio.Event()
        async with (
            client_of(api, None) as client,
            client_of(api, None) as idle,
            idle.kv.watch("end") as watch,
        ):
            await client.access.whoami()
            work = asyncio.gather(anext(watch), count(), count())
            new = (await admin.access.rotate_token(made.id, overlap_s=overlap_s)).token
            for content in (made.token, "", new[:-5], f"\ufeff{new}\r\n"):
                file.write_text(content)
                await asyncio.sleep(0.3)
            finished.set()
            await admin.kv.put("end", "1")
            _, *counts = await asyncio.wait_for(work, 30)
            assert int((await client.kv.get("count")).value) == sum(counts)

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_revoked_token_is_reported(tmp_path, file, monkeypatch, is_deleted):
    monkeypatch.setattr(token_file, "REPLACEMENT_WAIT_S", 0.1)

    async def scenario(api, admin):
        made = await admin.access.create_token("user", policies=["unrestricted"])
        file.write_text(made.token)
        async with client_of(api, None) as client, client.kv.watch("a") as watch:
            if is_deleted:
                file.unlink()
            await admin.access.revoke_token(made.id)
            for call in (lambda: anext(watch), lambda: client.kv.put("a", "1"), client.access.whoami):
                with pytest.raises(Unauthorized):
                    await asyncio.wait_for(call(), 20)

    run(tmp_path, scenario)


def test_call_continues_if_its_token_expires_while_it_is_served(tmp_path, file):
    async def scenario(api, admin):
        made = await admin.access.create_token("user", policies=["unrestricted"])
        file.write_text(made.token)
        async with client_of(api, None) as client:
            await client.kv.put("a", "1")
            read_barrier = api.consensus.read_barrier

            async def rotate_first(*arguments, **options):
                barrier.side_effect = read_barrier
                file.write_text((await admin.access.rotate_token(made.id, overlap_s=0)).token)
                return await read_barrier(*arguments, **options)

            with patch.object(api.consensus, "read_barrier", side_effect=rotate_first) as barrier:
                item = await asyncio.wait_for(client.kv.get("a"), 20)
            assert item.value == b"1"

    run(tmp_path, scenario)


def test_every_call_with_a_revoked_token_ends(tmp_path, file, monkeypatch):
    monkeypatch.setattr(token_file, "REPLACEMENT_WAIT_S", 0.1)

    async def scenario(api, admin):
        made = await admin.access.create_token("user", policies=["unrestricted"])
        file.write_text(made.token)
        async with client_of(api, None) as client:
            await client.kv.put("a", "1")
            await admin.access.revoke_token(made.id)
            for _ in range(3):
                with pytest.raises(Unauthorized):
                    await asyncio.wait_for(client.kv.get("a"), 20)

    run(tmp_path, scenario)


def test_new_client_waits_for_a_token_that_is_being_written(file, monkeypatch):
    token = f"raftos_plain_a_{'b' * 32}"
    contents = [token, token[:20]]
    file.touch()
    monkeypatch.setattr(token_file.time, "sleep", lambda _: file.write_text(contents.pop()))
    assert contexts.environment_token() == token


def test_file_may_be_missing_briefly(file):
    new = f"raftos_plain_a_{'b' * 32}"
    source = token_file.TokenFile(str(file), "old")
    assert source.reread(has_worked=False)
    file.write_text(new)
    assert source.reread(has_worked=False)
    assert source.token == new
