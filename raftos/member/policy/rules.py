"""The grants that each command, query and RPC needs. The role (`rpc/roles.py`) is checked first.

Rules apply to restricted identities. A request without a rule is denied to them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from raftos.errors import Denied
from raftos.member.policy import chat, etcd, files, kv, ledger, secrets, services, tasks, triggers
from raftos.rpc.base import Identity
from raftos.state.domains.access.grants import Kind, Mode

Check = Callable[[Identity, Any], None]


class Rule(NamedTuple):
    """Each function gets the caller and the request, and raises Denied."""

    check: Check | None = None
    """Decides from the request alone."""
    lookup: Callable[[sqlite3.Connection, Identity, Any], None] | None = None
    """Decides from the current state, for requests that name an id. It must read only a few rows."""
    answer: Callable[[sqlite3.Connection, Identity, Any], msgspec.Struct] | None = None
    """Answers a query in place of its domain, filtering before the limit."""
    everyone: bool = False
    """Also applies to unrestricted identities, except admins: for secrets and purges."""


PUBLIC = Rule()
"""Touches no user data, or checks each of its items separately."""
FORBIDDEN = Rule()
"""Denied to restricted identities."""


def needs(mode: Mode, kind: Kind, field: str) -> Rule:
    """The rule for a request that names its one resource in a field."""

    def check(who: Identity, request: Any) -> None:
        who.grants.require(mode, kind, getattr(request, field))

    return Rule(check, everyone=kind == "secret")


_TABLE: dict[str, Rule] = {
    "whoami logout login.code login.jwt login.s3 batch events": PUBLIC,
    "login.grants login.tokens login.password login.certificate login.draft_token": PUBLIC,
    "access.create_personal_token access.revoke_personal_token": PUBLIC,
    "status history leader metrics quota.list cluster.members cluster.show cluster.seed": PUBLIC,
    "cluster.backup": PUBLIC,
    "members.list members.get members.removed agents.list agents.get": PUBLIC,
    # Keys and locks
    "kv.get": needs("read", "kv", "key"),
    "kv.put kv.increment kv.delete kv.touch": needs("write", "kv", "key"),
    "kv.delete_prefix": needs("write", "kv", "prefix"),
    "kv.lock kv.renew kv.unlock": Rule(kv.check_lock),
    "kv.txn": Rule(kv.check_txn),
    "kv.list": Rule(answer=kv.list_keys),
    # Chat
    "chat.history chat.markers chat.mark": needs("read", "chat", "room"),
    "chat.create chat.archive chat.post chat.edit chat.redact": needs("write", "chat", "room"),
    "chat.retain chat.delete chat.reopen": needs("write", "chat", "room"),
    "chat.rooms": Rule(answer=chat.list_rooms),
    "chat.search": Rule(answer=chat.search),
    "beacons beacons.announce": Rule(chat.check_beacon),
    # Files
    "files.open files.log files.policy files.warm chunks.replicas": needs("read", "files", "path"),
    "files.commit files.begin files.mkdir files.loosen files.remove": needs("write", "files", "path"),
    "chunks.group files.set_attributes": needs("write", "files", "path"),
    "files.purge": Rule(lookup=files.check_purge, everyone=True),
    "files.retained files.rules": needs("read", "files", "path"),
    # Rules affect every file of a bucket, so they need a grant for all of it.
    "files.set_tags files.set_rules": needs("write", "files", "path"),
    "files.commit_many files.put_many": Rule(files.check_bundle),
    "files.move files.copy files.restore": Rule(files.check_both_paths),
    "files.begun files.part files.join files.abandon": Rule(lookup=files.check_upload),
    "files.parts": Rule(lookup=files.check_parts),
    "files.stat": Rule(answer=files.stat),
    "files.list": Rule(answer=files.list_folder),
    "files.walk": Rule(answer=files.walk_folder),
    "files.uploads": Rule(answer=files.list_uploads),
    "files.groups files.stores": PUBLIC,
    "files.get_many": PUBLIC,  # It opens each file as the caller.
    "inodes.change inodes.mkdir inodes.save inodes.unlink inodes.lock": needs("write", "files", "path"),
    "inodes.write": Rule(lambda who, request: who.grants.require("write", "files", request.save.path)),
    "inodes.rename": Rule(files.check_both_paths),
    "inodes.lookup": Rule(answer=files.lookup_inode),
    "inodes.list": Rule(answer=files.list_inodes),
    "inodes.open inodes.layout": Rule(answer=files.read_content),
    # Chunks are shared by all files, so a hash would give access to another user's data.
    "files.claim files.claim_many files.chunks files.segment files.needed": FORBIDDEN,
    "files.check files.verify": FORBIDDEN,
    "chunks.lacking chunks.store": FORBIDDEN,
    # The ledger and usage
    "ledger.open contracts.deploy": needs("write", "ledger", "name"),
    "ledger.transfer ledger.hold": Rule(ledger.check_transfers),
    "ledger.settle ledger.release": Rule(lookup=ledger.check_hold),
    "ledger.balance ledger.history ledger.contract": needs("read", "ledger", "name"),
    "ledger.accounts": Rule(answer=ledger.list_accounts),
    "ledger.blocks": Rule(ledger.check_all),
    "ledger.head": PUBLIC,
    "contracts.call": Rule(ledger.check_call),
    "usage.report": Rule(answer=ledger.own_usage),
    "usage.budgets": Rule(answer=ledger.own_budget),
    # etcd
    "etcd.range": Rule(etcd.check_range),
    "etcd.txn": Rule(etcd.check_txn, etcd.check_txn_leases),
    "etcd.grant": Rule(etcd.check_writer),
    "etcd.renew etcd.revoke": Rule(etcd.check_writer, etcd.check_lease),
    "etcd.lease": Rule(lookup=etcd.check_lease),
    "etcd.leases": Rule(answer=etcd.list_leases),
    "etcd.compact": Rule(etcd.check_compaction),
    "etcd.changes": FORBIDDEN,
    # Secrets
    "secrets.get": needs("read", "secret", "name"),
    "secrets.set secrets.remove": needs("write", "secret", "name"),
    "secrets.list": Rule(answer=secrets.list_readable, everyone=True),
    # Services
    "services.put services.scale services.rollback services.restart": Rule(services.check_launch),
    "services.stop services.remove": needs("write", "service", "name"),
    "services.show services.instances services.history services.stats": needs("read", "service", "name"),
    "services.catalog": Rule(answer=services.read_catalog),
    "services.prometheus services.traefik": PUBLIC,  # They read the catalog as the caller.
    "services.sign_client": FORBIDDEN,  # The certificate is valid at every service.
    "services.list": Rule(answer=services.list_services),
    "volumes.list": Rule(answer=services.list_volumes),
    "volumes.remove": Rule(lookup=services.check_volume_owner),
    "transfers.start": Rule(services.check_transfer, services.check_transfer_owner),
    "transfers.list": Rule(answer=services.list_transfers),
    # Triggers
    "triggers.put triggers.resume triggers.fire": Rule(triggers.check_launch),
    "triggers.pause triggers.remove": needs("write", "trigger", "name"),
    "triggers.show": needs("read", "trigger", "name"),
    "triggers.list": Rule(answer=triggers.list_triggers),
    "definitions.compare": PUBLIC,  # The rule of the compared command applies.
    # Sessions
    "sessions.open": Rule(tasks.check_submitter),
    "sessions.extend sessions.connect sessions.write": Rule(tasks.check_submitter, tasks.check_owner),
    "sessions.show sessions.read sessions.disconnect": Rule(lookup=tasks.check_owner),
    "sessions.list": Rule(answer=tasks.list_sessions),
    # Tasks
    "tasks.submit": Rule(tasks.check_submitter, tasks.check_references),
    "tasks.extend tasks.retry": Rule(tasks.check_submitter, tasks.check_owner),
    "tasks.show tasks.definition tasks.logs tasks.cancel": Rule(lookup=tasks.check_owner),
    "tasks.list": Rule(answer=tasks.list_tasks),
    "tasks.submissions": Rule(answer=tasks.list_submissions),
    "tasks.summary": Rule(answer=tasks.summarize),
    "tasks.reservations tasks.defaults": PUBLIC,
}

RULES = {name: rule for names, rule in _TABLE.items() for name in names.split()}


def rule_for(who: Identity, name: str) -> Rule:
    """The rule that applies to this caller. Raises Denied if no grant can allow the request."""
    rule = RULES.get(name, FORBIDDEN)
    if not who.grants.restricted:
        has_all_secrets = who.role == "admin" and who.grants.named_secrets is None
        return rule if rule.everyone and not has_all_secrets else PUBLIC
    if rule is FORBIDDEN:
        raise Denied(f"{name} can reach the data of all users, so it requires the policy `unrestricted`")
    return rule
