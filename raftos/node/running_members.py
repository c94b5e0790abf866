"""Finds members of a stopped member's cluster that still run, because a recovery would remove them.

Every address that the member knows is asked once, concurrently. One that accepts a connection, but does not
say what it is, may be a frozen member, so the operator must name it. One that accepts none counts as stopped,
although it may be behind a partition: that remains the operator's judgement.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import socket
import sqlite3
from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from raftos.client.cluster_status import shows_quorum
from raftos.client.http.pool import Pool, Request
from raftos.client.http.trust import Trust
from raftos.config import API_PORT, Config, split_address, with_port
from raftos.consensus.holders import read_holders
from raftos.errors import Conflict, Denied, RaftosError, Unauthorized
from raftos.host.address import can_connect
from raftos.host.home import Home
from raftos.node.directory import own_access, read_secrets
from raftos.rpc.cluster import SEED, STATUS, Seed, Status
from raftos.security.certificates import Authority
from raftos.state import db_files

ANSWER_S = 5.0
"""The timeout of each request: ample for a busy member, and a short delay if the lost hosts hang."""
CONNECT_S = 2.0
"""The kernel accepts a frozen member's connections, so this only has to allow for one lost packet."""


class _Running(NamedTuple):
    seed: Seed
    has_majority: bool | None
    """None if the member did not report its status."""


class _Unresponsive(NamedTuple):
    name: str
    """The member's name, or its address if that is all that is known."""


def require_others_stopped(config: Config, without: Collection[str] = ()) -> None:
    """Raise Conflict if another member responds, or may be frozen and is not in `without`."""
    answers = asyncio.run(_ask_all(config))
    _reject_running(config, [each for each in answers if isinstance(each, _Running)])
    unresponsive = sorted({each.name for each in answers if isinstance(each, _Unresponsive)})
    if set(unresponsive).difference(without):
        options = " ".join(f"--without {shlex.quote(name)}" for name in unresponsive)
        raise Conflict(
            f"these members accept a connection, but do not respond: {', '.join(unresponsive)}; they may be "
            "frozen or starting, and have acknowledged writes that a recovery would lose. Resume or stop "
            f"them, or give them up with `{options}`; nothing was changed"
        )


def _reject_running(config: Config, responding: list[_Running]) -> None:
    abandoned = read_holders(Path(config.data_dir)).abandoned
    # The originals of copied disks have the same cluster id, but the copies never contact them.
    running = [each for each in responding if (each.seed.id, each.seed.peer_address) not in abandoned]
    if not running:
        return
    names = ", ".join(sorted({f"{each.seed.name} ({each.seed.endpoint})" for each in running}))
    if any(each.has_majority for each in running):
        advice = (
            f"a majority works, so start {config.name} instead: a recovery would lose acknowledged writes"
        )
    elif all(each.has_majority is False for each in running):
        advice = (
            f"no majority works now. If starting {config.name} and the other members restores none, stop all "
            "of them, and recover the one with the highest `synced_index`"
        )
    else:
        advice = "it is unknown whether a majority works, so check `raftos status` before you stop them"
    raise Conflict(f"members of this cluster still run: {names}; {advice}; nothing was changed")


async def _ask_all(config: Config) -> list[_Running | _Unresponsive]:
    names = await _names_by_endpoint(config)
    if not names:
        return []
    # During a rotation, the others may accept only one of the two secrets.
    secrets = read_secrets(Path(config.secret_file))
    requests = (
        _ask(config, endpoint, name, secret) for endpoint, name in names.items() for secret in secrets
    )
    return [each for each in await asyncio.gather(*requests) if each is not None]


async def _names_by_endpoint(config: Config) -> dict[str, str]:
    """Return every endpoint to ask, with the name of its member, or else its address."""
    recorded = _recorded_endpoints(config)
    if not config.tls:  # Seeds always use TLS.
        return recorded
    addresses = list({*_seeds(config), *(urlsplit(each).netloc for each in recorded)})
    aliases = dict(zip(addresses, await asyncio.gather(*map(_resolved, addresses)), strict=True))
    names = {
        alias: name for endpoint, name in recorded.items() for alias in aliases[urlsplit(endpoint).netloc]
    }
    for address, found in aliases.items():  # A seed or a service may be another name for known members.
        known = sorted(names[each] for each in found if each in names)
        if known:
            names.setdefault(address, known[0])
    return {
        f"https://{each}": names.get(each, each) for found in aliases.values() for each in found
    } | recorded


def _recorded_endpoints(config: Config) -> dict[str, str]:
    """Return the other members' endpoints and names, from the configuration and the state."""
    recorded = [(voter.id, voter.endpoint, voter.name) for voter in config.voters]
    # The recovery itself reports a state that is unusable, or rebuilds it from a snapshot.
    with suppress(RaftosError, OSError, sqlite3.Error):
        file = db_files.current_file(Path(config.data_dir) / "state")
        with closing(sqlite3.connect(f"{file.resolve().as_uri()}?mode=ro", uri=True)) as db:
            recorded += db.execute("SELECT id, endpoint, name FROM members")
    return {
        endpoint: name for each_id, endpoint, name in recorded if endpoint and each_id != config.member_id
    }


def _seeds(config: Config) -> set[str]:
    """Return the API addresses of the seeds, and of the peers that the state may not have recorded yet."""
    seeds = set(Home(Path(config.data_dir).parent).seeds())
    port = split_address(config.api_address)[1] or API_PORT
    for variable in ("RAFTOS_SEEDS", "RAFTOS_SERVICE"):
        listed = map(str.strip, os.environ.get(variable, "").split(","))
        seeds |= {with_port(each, port) for each in listed if each}
    holders = read_holders(Path(config.data_dir)).holders
    peers = [each.address for member_id, each in holders.items() if member_id != config.member_id]
    for peer in filter(None, (*config.peer_seeds, *peers)):
        host, peer_port = split_address(peer)
        seeds.add(with_port(host, peer_port - 1))
    return seeds


async def _resolved(address: str) -> set[str]:
    """Return an address and all that its name resolves to, because a service's name has every member's."""
    with suppress(RaftosError, OSError, UnicodeError):
        host, port = split_address(address)
        async with asyncio.timeout(ANSWER_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return {address, *(with_port(str(each[0]), port) for *_, each in found)}
    return set()


async def _ask(config: Config, endpoint: str, name: str, secret: bytes) -> _Running | _Unresponsive | None:
    """Return what is at an endpoint; None if nothing is, or it shows that it is no member of this cluster."""
    access = own_access((endpoint,), secret, Authority(secret).pem if config.tls else "")
    running = None
    with suppress(RaftosError, msgspec.MsgspecError):
        pool = Pool(access.endpoints, access.token, Trust(access.authority))
        try:
            response = await pool.send(pool.pick(), Request("GET", SEED.route), ANSWER_S)
            seed = msgspec.json.decode(response.body, type=Seed)
            if seed.cluster_id != config.cluster_id:
                return None
            running = _Running(seed, None)
            response = await pool.send(pool.pick(), Request("GET", STATUS.route), ANSWER_S)
            running = _Running(seed, shows_quorum(msgspec.json.decode(response.body, type=Status)))
        except (Denied, Unauthorized):  # It has another certificate or secret.
            return running
        finally:
            await pool.close()
    if running is None and await can_connect(endpoint, CONNECT_S):
        return _Unresponsive(name)
    return running
