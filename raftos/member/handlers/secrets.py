"""The handlers of the requests in `rpc/secrets.py`. Only ciphertext is proposed."""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from raftos.errors import Conflict, InvalidInput, NotReady, RaftosError
from raftos.levels import SECRET_ROTATION_SINCE, SECRETS_SINCE
from raftos.member.handlers.secret_cipher import KEY_BYTES, LOCKED, SecretCipher, decrypt, encrypt, id_of
from raftos.member.member import Member
from raftos.member.requests.feature_gate import not_enabled
from raftos.member.rotation.output_keys import exposed_output_keys, missing_output_keys
from raftos.rpc import secrets as rpc
from raftos.rpc.base import MEMBER, Identity
from raftos.state.command import REQUEST_ID_BYTES, Command, parse_request_id
from raftos.state.domains.secrets import COUNT, AddKey, DropKeys, Reencrypt, Secret, WrapKey, check_secret
from raftos.state.domains.secrets.domain import current_key, outdated, stored
from raftos.state.limits import check_count

ROTATION_BATCH = 16
"""Secrets re-encrypted per request: at most 1 MiB."""
CLUSTER_SECRET_BYTES = 32


class SecretService:
    """Handlers raise the errors that their verbs list."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._cipher = member.secret_cipher
        self.served = (
            rpc.SET.by(self.set),
            rpc.GET.by(self.get),
            rpc.ROTATE.by(self.rotate),
            rpc.UNLOCK.by(self.unlock),
            rpc.EXPORT.by(self.export_keys),
        )

    async def set(self, request: rpc.SetSecret, _who: Identity, deadline: float) -> Secret:
        check_secret(request.name, request.value)
        try:
            request_id = None if request.request_id is None else parse_request_id(request.request_id)
        except ValueError:
            raise InvalidInput("`request_id` has to be a version 7 UUID, as text") from None
        await self._catch_up(deadline)
        if not self._member.read_now(self._cipher.keys):
            await self._add_key(deadline)
        nonce = request_id or os.urandom(REQUEST_ID_BYTES)
        command = encrypt(request.name, request.value, nonce, self._member.read_now(self._current_key))
        outcome = await self._member.submit_own(command, deadline, request_id)
        return msgspec.msgpack.decode(outcome, type=dict[str, Secret])["ok"]

    async def get(self, request: rpc.GetSecret, _who: Identity, deadline: float) -> rpc.SecretValue:
        check_secret(request.name)
        await self._catch_up(deadline)
        value = self._member.read_now(lambda db: decrypt(stored(db, request.name), self._cipher.keys(db)))
        return rpc.SecretValue(request.name, value)

    async def rotate(self, request: rpc.RotateSecrets, _who: Identity, deadline: float) -> rpc.Rotation:
        if len(self._member.credentials.secrets) > 1:
            raise Conflict("the old cluster secret would open the new store key; finish its rotation first")
        await self._catch_up(deadline)
        if not request.resume:
            [secret] = self._member.credentials.secrets
            await self._commit(self._member.read_now(lambda db: exposed_output_keys(db, secret)), deadline)
            await self._add_key(deadline)
        await self._commit([*self._member.read_now(self._reencrypted), DropKeys()], deadline)
        remaining = self._member.read_now(lambda db: outdated(db, 1))
        return rpc.Rotation(self._member.machine.tallies[COUNT], done=not remaining)

    async def unlock(
        self, request: rpc.UnlockSecrets, _who: Identity, deadline: float
    ) -> rpc.SecretsUnlocked:
        former = _from_hex("cluster secret", request.cluster_secrets, CLUSTER_SECRET_BYTES)
        keys = {id_of(key): key for key in _from_hex("store key", request.store_keys, KEY_BYTES)}
        await self._catch_up(deadline)
        keys |= self._member.read_now(SecretCipher(former).keys)
        locked = self._member.read_now(self._cipher.locked)
        if not keys.keys() >= {*locked}:
            raise Conflict("this does not unlock the secrets; use the cluster secret of the snapshot's time")
        await self._commit([WrapKey(each, self._cipher.wrap(keys[each])) for each in locked], deadline)
        await self._wrap_output_keys(former, deadline)
        return rpc.SecretsUnlocked(changed=bool(locked))

    async def export_keys(self, _request: rpc.ExportKeys, _who: Identity, deadline: float) -> rpc.StoreKeys:
        await self._catch_up(deadline)
        keys = {key_id: key.hex() for key_id, key in self._member.read_now(self._cipher.keys).items()}
        return rpc.StoreKeys(keys, self._member.read_now(self._cipher.locked))

    async def wrap_for_both_secrets(self, deadline: float) -> None:
        """During a rotation, let either cluster secret open the store keys, and the first all output."""
        if self._member.machine.level >= SECRETS_SINCE:
            await self._commit(self._member.read_now(self._cipher.missing_wraps), deadline)
        await self._wrap_output_keys(self._member.credentials.secrets[1:], deadline)

    async def _wrap_output_keys(self, former: Sequence[bytes], deadline: float) -> None:
        if self._member.machine.level >= SECRET_ROTATION_SINCE:
            secrets = [self._member.credentials.secrets[0], *former]
            await self._commit(self._member.read_now(lambda db: missing_output_keys(db, secrets)), deadline)

    async def _catch_up(self, deadline: float) -> None:
        member = self._member
        if member.lost is not None:
            raise NotReady(member.lost)
        await member.consensus.read_barrier(deadline)
        if member.machine.level < SECRETS_SINCE:
            raise not_enabled("secrets", SECRETS_SINCE, member.machine.level, member.roster)

    async def _add_key(self, deadline: float) -> None:
        member, key = self._member, os.urandom(KEY_BYTES)
        if member.machine.tallies[COUNT] and member.read_now(self._cipher.locked):
            raise Conflict(LOCKED)
        command = AddKey(id_of(key), self._cipher.wrap(key), member.read_now(current_key))
        with suppress(Conflict):  # A concurrent request has added one.
            await member.submit_own(command, deadline)
        await member.consensus.read_barrier(deadline)

    def _current_key(self, db: sqlite3.Connection) -> bytes:
        if (key := self._cipher.keys(db).get(current_key(db) or "")) is None:
            raise Conflict(LOCKED)
        return key

    def _reencrypted(self, db: sqlite3.Connection) -> list[Reencrypt]:
        keys, commands = self._cipher.keys(db), []
        for old in outdated(db, ROTATION_BATCH):
            new = encrypt(old.name, decrypt(old, keys), old.nonce, self._current_key(db))
            commands.append(Reencrypt(new.name, new.key_id, new.nonce, new.ciphertext))
        return commands

    async def _commit(self, commands: Sequence[Command], deadline: float) -> None:
        """Return once this member has applied the commands."""
        if not commands:
            return
        for outcome in await self._member.submit(MEMBER, [(None, each) for each in commands], deadline):
            if isinstance(outcome, RaftosError):
                raise outcome
        await self._member.consensus.read_barrier(deadline)


def _from_hex(what: str, texts: Sequence[str], size_bytes: int) -> list[bytes]:
    check_count(f"{what}s", len(texts), 0, rpc.MAX_KEYS)
    if not all(len(text) == 2 * size_bytes and re.fullmatch("[0-9a-fA-F]+", text) for text in texts):
        raise InvalidInput(f"a {what} has to be {size_bytes} bytes as hex")
    return [bytes.fromhex(text) for text in texts]
