"""The permissions of each role.

`viewer`, `user`, `operator` and `admin` each include the permissions of the previous role. `member` and
`agent` each have one narrow purpose, which only `admin` shares; a member that joins learns the cluster
secret.

Permissions are the names of commands, queries and RPCs, plus the routes `events`, `metrics` and `batch`. A
name that is missing here is restricted to `admin`, and fails a test.
"""

from __future__ import annotations

import msgspec

from raftos.rpc.base import Identity
from raftos.state.command import Command, tag_of
from raftos.state.domains.access import Role
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.files import Purge
from raftos.state.domains.tasks import Submit

_ADDED: dict[Role, str] = {
    "viewer": """
        whoami logout login.code login.jwt login.s3 status history leader cluster.members cluster.show events
        metrics batch beacons login.certificate login.draft_token
        login.grants login.tokens login.password access.create_personal_token access.revoke_personal_token
        cluster.seed members.list members.get members.removed quota.list agents.list agents.get
        ledger.balance ledger.accounts ledger.history ledger.head ledger.blocks ledger.contract
        usage.report usage.budgets cluster.backup
        kv.get kv.list chat.rooms chat.history chat.markers chat.search
        tasks.show tasks.list tasks.logs tasks.submissions tasks.summary tasks.reservations tasks.defaults
        triggers.list triggers.show sessions.list sessions.show
        services.list services.show services.instances services.catalog services.prometheus services.traefik
        services.history services.stats volumes.list transfers.list
        etcd.range etcd.changes etcd.lease etcd.leases secrets.list secrets.get
        files.stat files.list files.log files.policy files.open files.segment files.get_many
        files.begun files.uploads files.parts files.walk files.retained files.rules
        files.needed files.chunks files.groups files.stores files.check files.verify chunks.replicas
        inodes.lookup inodes.list inodes.open inodes.layout
    """,
    "user": """
        ledger.open ledger.transfer ledger.hold ledger.settle ledger.release contracts.deploy contracts.call
        kv.put kv.increment kv.delete kv.delete_prefix kv.txn kv.touch kv.lock kv.renew kv.unlock
        chat.create chat.archive chat.post chat.edit chat.redact chat.mark beacons.announce
        etcd.txn etcd.grant etcd.renew etcd.revoke etcd.compact secrets.set secrets.remove
        tasks.submit tasks.extend tasks.cancel tasks.retry tasks.definition
        triggers.put triggers.pause triggers.resume triggers.fire triggers.remove
        definitions.compare
        sessions.open sessions.extend sessions.connect sessions.read sessions.write sessions.disconnect
        services.put services.scale services.rollback services.stop services.remove services.sign_client
        services.restart volumes.remove transfers.start
        chunks.group chunks.lacking chunks.store files.warm files.put_many files.purge
        files.claim files.claim_many files.abandon files.commit files.commit_many
        files.mkdir files.move files.copy files.remove files.restore
        files.begin files.part files.join files.loosen files.set_attributes files.set_tags files.set_rules
        inodes.change inodes.mkdir inodes.save inodes.write inodes.unlink inodes.rename inodes.lock
    """,
    "operator": """
        services.register services.deregister
        files.set files.drop leader.transfer cluster.promote cluster.remove quota.set snapshot
        cluster.compact cluster.level cluster.busiest chat.retain chat.delete chat.reopen
        audit.list agents.drain agents.undrain agents.forget processes exec exec.write exec.read exec.stop
    """,
    "admin": """
        ledger.chown usage.set_prices usage.set_budget cluster.enable_level tasks.set_defaults
        access.put_user access.remove_user access.create_token access.revoke_token access.tokens access.users
        access.set_policy access.remove_policy access.attach_policy access.detach_policy
        access.default_policy access.set_limits access.policies access.check
        services.chown triggers.chown volumes.chown
        access.belongings access.release_name access.set_secret_scope access.hash_password
        stores.has stores.keep stores.read stores.inspect stores.promote cluster.repair files.restoring
        secrets.rotate secrets.unlock secrets.export_keys cluster.record_backup cluster.set_backup_max_age
    """,
    "member": "cluster.join",
    "agent": "agents.enroll agents.sync agents.return services.sign_instance",
}

NEEDED: dict[str, Role] = {name: role for role, names in _ADDED.items() for name in names.split()}
"""The lowest role that has each permission, by permission name."""

_ROLE_ORDER: tuple[Role, ...] = ("viewer", "user", "operator", "admin")


_AGENTS_READ = {"batch", "status", "tasks.show", "sessions.show"}
"""Reads that agents need: the member list, and the tasks whose output they serve.

`batch` is included because the SDK batches concurrent requests; each item is authorized separately.
"""


def _permissions_of(role: Role) -> frozenset[str]:
    if role == "admin":
        return frozenset(NEEDED)
    if role == "agent":
        return frozenset({*_ADDED["agent"].split(), *_AGENTS_READ})
    below = _ROLE_ORDER[: _ROLE_ORDER.index(role) + 1] if role in _ROLE_ORDER else (role,)
    return frozenset(name for name, needed in NEEDED.items() if needed in below)


MAY: dict[Role, frozenset[str]] = {role: _permissions_of(role) for role in _ADDED}
"""All permission names of each role."""


NEEDS_PASSWORD_LOGIN = frozenset(
    {"login.password", "access.create_personal_token", "access.revoke_personal_token"}
)
"""Requests that a personal token cannot authorize: it could outlive its revocation, or lock its user out."""

_NOT_AUDITED = {
    "access.policies", "access.check", "access.belongings", "access.hash_password", "services.sign_instance",
    "access.tokens", "access.users", "audit.list", "processes", "exec.write", "exec.read",
    "agents.sync", "agents.return", "stores.has", "stores.keep", "stores.read", "stores.inspect",
    "stores.promote", "cluster.level", "cluster.busiest", "cluster.repair", "files.restoring",
}  # fmt: skip
AUDITED = frozenset(
    {name for name, role in NEEDED.items() if role not in {"viewer", "user"}} - _NOT_AUDITED
    | {"login", "secrets.get", "secrets.set", "secrets.remove", "volumes.remove", "transfers.start"}
    | {"files.purge"}
    | NEEDS_PASSWORD_LOGIN
)
"""The names of the requests that are recorded in the audit log."""

LASTING = {
    "sessions.open", "sessions.extend",
    "triggers.put", "files.set_rules",
    "services.put", "services.chown", "services.register", "services.deregister", "services.sign_client",
    "ledger.open", "ledger.chown", "ledger.transfer", "ledger.hold", "ledger.settle", "ledger.release",
    "contracts.deploy", "contracts.call", "usage.set_prices", "usage.set_budget",
    "access.put_user", "access.remove_user", "access.create_token", "access.revoke_token",
    "access.set_policy", "access.remove_policy", "access.attach_policy", "access.detach_policy",
    "access.default_policy", "access.set_limits", "cluster.join", "agents.enroll", "secrets.export_keys",
    "triggers.chown", "volumes.chown", "access.release_name", "access.set_secret_scope",
    *NEEDS_PASSWORD_LOGIN,
}  # fmt: skip
"""Requests that a JWT cannot authorize: their effect outlasts the JWT, which third parties may have seen."""

LAUNCHER = frozenset({"files.open", "files.commit", "files.commit_many", "files.mkdir"})
STEP_LAUNCHER = LAUNCHER | {"files.stat", "files.list", "tasks.show"}
"""What the token of a job launcher may send, and that of a flow's step that depends on others."""

SIGNED = {"chat.post": "sender", "chat.edit": "sender", "chat.redact": "sender", "chat.mark": "reader"}
"""Command -> the field that is overwritten with the caller's name if its role is `user`."""
OWNED = {
    "sessions.open": "owner",
    "tasks.submit": "owner",
    "services.put": "owner",
    "services.register": "owner",
    "triggers.put": "owner",
    "transfers.start": "owner",
    "files.commit": "author",
    "files.commit_many": "author",
    "files.join": "author",
    "files.move": "author",
    "files.copy": "author",
    "files.remove": "author",
    "files.restore": "author",
    "files.drop": "author",
    **{f"inodes.{verb}": "author" for verb in ("save", "unlink", "rename", "lock")},
}
"""Command -> the field that is always overwritten with the caller's name."""


def signed(command: Command, who: Identity) -> Command:
    """Return the command with the caller's name in its owner, author or sender field, if it has one.

    Tasks submitted by anyone but an admin are also restricted to isolated nodes, whatever their spec says.
    """
    tag = tag_of(type(command))
    if isinstance(command, Submit) and not who.may_learn_secret:
        where = {**command.spec.where, ISOLATED: "yes"}
        command = msgspec.structs.replace(command, spec=msgspec.structs.replace(command.spec, where=where))
    if isinstance(command, Purge) and who.role == "user":
        command = msgspec.structs.replace(command, only_path=True)
    field = OWNED.get(tag) or (SIGNED.get(tag) if who.role == "user" else None)
    return msgspec.structs.replace(command, **{field: who.name}) if field else command


def missing(name: str, role: Role) -> str:
    """Return the error message for a role that lacks the permission `name`."""
    needed = NEEDED.get(name, "admin")
    is_about_tokens = name in {"access.create_token", "access.tokens", "access.revoke_token"}
    remedy = "add --personal for your own tokens" if is_about_tokens else "ask an admin for another one"
    return f"{name} requires the role {needed}, and this token has the role {role}; {remedy}"
