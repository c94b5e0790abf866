"""The layers of the source tree."""

# The parts that each part may import, from the user-facing layers down. A dotted name is a part inside a
# package: it has its own rule, and may be imported by any part that may import the package.
FOUNDATION = {
    "common.cold_record", "common.cron", "common.documents", "config", "config.env", "common.durable",
    "common.body_reader", "levels", "errors", "common.home", "common.pipeline", "common.fair_queue",
    "common.portable", "common.redaction", "common.sqlite_features", "common.system", "common.textinput",
    "common.mounts", "common.part_files", "common.local_cluster", "common.disconnects", "common.patterns",
    "common.mentions",
}  # fmt: skip
SHARED = {
    "common.limits", "common.progress", "common.background", "common.backoff", "common.wording",
    "common.pacing",
}  # fmt: skip
"""Every part may import these."""
VOCABULARY = {"state.command", "state.domains", "state.features", "state.limits"}
MAY_IMPORT = {
    "cli": {
        "host", "dev", "agent.accounts", "agent.supervisor", "agent.teardown", "launcher.layout", "ledger",
        "bundled.catalog", "mount", "agent.job_directories",
        "package", "encryption", "backup", "client", "rpc", "security", *VOCABULARY, *FOUNDATION,
    },
    "node": {
        "common.timers", "agent", "client", "api", "gateways", "files", "control", "member", "consensus",
        "state", "rpc", "package", "backup", "host", "encryption", "scheduler", "security", *FOUNDATION,
    },
    "package": {"aliases", "client", "errors"},
    "mount": {"client", "rpc", "errors", *VOCABULARY},
    "fsspec": {"client", "state.domains", "errors"},
    "testing": {"dev", "client", "common.local_cluster", "common.textinput", "errors"},
    "dev.daemon": {"__main__", "dev", "agent.supervisor", "agent.teardown", "errors"},
    "dev": {
        "host", "agent.supervisor", "agent.teardown", "client", "security", *FOUNDATION,
        "state.db_files", "agent.job_directories",
    },
    "host": {
        "agent.accounts", "agent.teardown", "client", "encryption", "rpc", "security", *VOCABULARY,
        *FOUNDATION,
    },
    "pytest_plugin": {"testing", "dev"},
    "common.redaction": set(),
    "probes": {"config", "state.domains"},
    "agent": {
        "common.timers", "probes", "launcher.api", "launcher.layout", "client", "rpc", "state",
        "security.keys",
        "common.durable", "levels", "config", "common.system", "errors", "backup.cipher", "launcher.eviction",
        "common.mounts", "common.local_cluster", "encryption.fscrypt",
    },
    "client": {
        "bundled.catalog", "bundled.dask_tls", "launcher.layout", "launcher.proofs", "launcher.unused",
        "ledger", "client.http", "backup", "chunks.content", "rpc", "security", "state.tally",
        *VOCABULARY, *FOUNDATION,
    },
    "backup": {"chunks.content", "encryption", "consensus.snapshots", "rpc", "state", *FOUNDATION},
    "client.http.task_token": {"launcher.layout", "security.keys"},
    "client.http": {
        "client.http.task_token", "common.textinput", "common.disconnects",
        "common.body_reader", "common.lookup", "common.pipeline", "security.keys", "security.tls",
        "security.links",
        "state.command", "levels", "errors",
    },
    "gateways": {"api.http", "files", "member", "state", "rpc", "security", *FOUNDATION},
    "api": {
        "api.routes", "api.openapi", "api.http", "files",
        "member", "consensus", "state", "rpc", "security",
        *FOUNDATION,
    },
    "api.routes": {
        "security.links",
        "security.throttle", "api.http", "files", "chunks", "member", "consensus", "state", "rpc",
        "common.histogram", "levels", "config", "errors",
    },
    "api.openapi": {"api.routes", "api.http", "member", "state", "rpc", "errors"},
    "api.http": {
        "security.throttle", "config", "common.fair_queue", "common.body_reader", "rpc", "state", "errors",
    },
    "files": {
        "common.timers", "common.body_reader", "chunks", "client", "member", "state", "rpc", "security.keys",
        "common.durable", "levels", "errors", "backup.cipher", "launcher.layout",
    },
    "scheduler": {"common.histogram", "rpc", "state", "levels", "config", "errors"},
    "scheduler.fast_path": {"scheduler", "member", "state"},
    "scheduler.environment": {"launcher.layout", "scheduler", "member", "state", "errors"},
    "scheduler.services.controller": {
        "common.timers", "scheduler", "probes", "member", "rpc", "state", "errors",
    },
    "scheduler.triggers": {
        "common.cron", "common.patterns", "launcher.layout", "member", "rpc", "state", "levels", "errors",
    },
    "member.handlers.trigger_sources": {"common.cron", "common.patterns", "member", "state", "errors"},
    "scheduler.add_ons": {"scheduler", "member", "rpc", "state", "levels"},
    "scheduler.secrets": {"scheduler", "member", "state", "errors"},
    "scheduler.loop": {
        "common.timers", "scheduler", "member", "consensus", "rpc", "state", "levels", "errors",
    },
    "control": {"common.timers", "launcher.layout", "rpc", "state", "levels", "config", "errors"},
    "member.handlers.workload_signer": {
        "member", "security.certificates", "state", "rpc", "levels", "errors",
    },
    "member.handlers.membership": {"member", "consensus", "state", "rpc", "levels", "config", "errors"},
    "member": {
        "common.timers", "member.health.monitor", "member.health.alarms", "member.health.reports",
        "member.handlers.trigger_sources", "member.requests.proposer", "member.requests.batcher",
        "member.health.quarantine", "member.handlers.beacons", "member.admission", "launcher.layout",
        "launcher.proofs", "member.health.notify", "common.patterns",
        "ledger", "security.keys", "security.passwords", "security.jwt", "consensus", "state", "rpc",
        "levels", "config", "errors", "common.system", "member.health.maintenance", "security.certificates",
        "security.throttle",
    },
    "member.health.notify": {
        "common.lookup", "member.health.monitor", "member.health.alarms", "consensus.base", "rpc", "config",
        "errors",
    },
    "member.health.monitor": {
        "member.health.maintenance", "member.health.alarms", "member.health.reports", "consensus", "state",
        "rpc", "config", "errors",
    },
    "member.health.maintenance": {"member.health.alarms", "member.health.reports", "rpc", "state"},
    "member.health.alarms": {"member.health.reports", "rpc", "state", "config", "errors"},
    "member.health.reports": {"consensus.base", "rpc", "state.space", "levels"},
    "member.admission": {
        "common.timers", "common.fair_queue", "common.histogram", "consensus.base", "rpc", "errors",
    },
    "member.requests.proposer": {
        "member.admission", "member.requests.batcher", "consensus.base", "rpc", "state", "errors"
    },
    "member.requests.batcher": {"member.requests.group_commit", "errors"},
    "member.requests.group_commit": {"common.pipeline"},
    "member.health.quarantine": {"common.durable", "errors"},
    "member.handlers.beacons": {"consensus.base", "rpc", "state.limits", "errors"},
    "rpc": {*VOCABULARY, "common.redaction", "levels", "errors"},
    "consensus": {"common.timers", "consensus.links", "consensus.raft", "state", "security.tls", *FOUNDATION},
    "consensus.links": {
        "common.timers", "common.lookup", "consensus", "state", "security.tls", "security.acceptor",
        *FOUNDATION,
    },
    "consensus.raft": {
        "consensus.base", "consensus.configuration", "consensus.journal", "common.pipeline", "state.command",
        "levels", "errors",
    },
    "state": {
        "common.cron", "common.mentions", "levels", "config", "common.durable", "common.system", "errors",
    },
    "security.certificates": {"common.system", "config", "security.keys", "security.tls"},
    "security.acceptor": {"config", "security.tls"},
    "security.owner_certificate": {"common.textinput", "errors", "security.certificates", "security.tls"},
    "security.links": {"security.keys"},
    "security.jwt": {"security.keys"},
    "security.keys": set(),
    "security.passwords": set(),
    "security.throttle": {"errors"},
    "security.tls": set(),
    "security": set(),
    "ledger": {"state.domains", *FOUNDATION},
    "encryption": FOUNDATION,
    "chunks": {"common.cold_record", "common.durable", "errors"},
    "common.cold_record": {"errors"},
    "config.env": {"config", "errors"},
    "config": {"common.durable", "common.mounts", "common.redaction", "common.textinput", "errors"},
    "common.portable": {"errors"},
    "common.sqlite_features": {"errors"},
    "common.cron": {"errors"},
    "common.patterns": {"errors"},
    "common.documents": {"common.textinput", "errors"},
    "common.textinput": {"errors"},
    "bundled": {"launcher.api"},
    "launcher": set(),
    "common": set(),
    "aliases": set(),
    "levels": set(),
    "common.durable": set(),
    "common.part_files": {"common.system"},
    "errors": set(),
    "common.histogram": set(),
    "common.fair_queue": {"common.histogram", "errors"},
    "common.home": set(),
    "common.local_cluster": set(),
    "common.mounts": set(),
    "common.timers": set(),
    "common.limits": set(),
    "common.pacing": set(),
    "common.progress": set(),
    "common.background": {"common.timers", "errors"},
    "common.backoff": set(),
    "common.wording": set(),
    "common.lookup": set(),
    "common.system": set(),
    "common.body_reader": set(),
}  # fmt: skip

# The core files of these packages import add-ons (`tests/features.toml`) only in the wiring tables.
ENGINE_PACKAGES = tuple(
    f"raftos/{name}/" for name in ("consensus", "state", "member", "scheduler", "control")
)
WIRING = {"raftos/state/domains/table.py", "raftos/member/policy/table.py", "raftos/scheduler/add_ons.py"}
ADD_ON_EXCEPTIONS = {
    ("control/expiry.py", "etcd"): "a full round of expired leases is followed by the next immediately",
    ("member/handlers/membership.py", "volumes"): "a member with volumes is removed only by force",
    ("member/policy/agents.py", "volumes"): "an agent with volumes is removed only by force",
    ("member/auth/access.py", "secrets"): "a JWT names the secrets that its tasks may read",
    ("member/policy/files.py", "jobs"): "a job's token reads only the job's stored inputs",
    ("member/auth/credentials.py", "jobs"): "a job's token is limited to the job's directories",
    **{
        ("member/handlers/dependents.py", add_on): "removing a user lists everything that the user owns"
        for add_on in ("ledger", "services", "triggers", "volumes")
    },
    **{
        ("member/health/notices.py", add_on): "a warning names the work that ends with a token"
        for add_on in ("services", "triggers")
    },
    **{
        ("member/handlers/handover.py", add_on): "a transfer checks that the user's work can run for the heir"
        for add_on in ("jobs", "services", "triggers", "volumes")
    },
    ("member/member.py", "secrets"): "handlers, policies and the scheduler share the member's cipher",
    ("member/policy/files.py", "mount"): "an inode is authorized by the rules for its file's path",
    ("member/policy/interventions.py", "services"): "a change to another's service is audited with its owner",
    ("member/policy/interventions.py", "triggers"): "a change to another's trigger is audited with its owner",
    ("member/policy/tasks.py", "jobs"): "a task's output is copied to its owner's folder for jobs",
    ("member/policy/tasks.py", "sessions"): "a session is a task, and is listed by the same rule",
    ("member/rotation/output_keys.py", "secrets"): "these keys are wrapped and stored like the store keys",
    ("scheduler/environment.py", "secrets"): "secrets are decrypted only when an assignment is sent",
    ("scheduler/shares.py", "usage"): "a new leader derives fair shares from the recorded usage",
}

# The endless async loops of the daemons, besides the runner's in `raftos/common/background.py`.
RESTARTED = "runs under `Jobs.start`, which reports its errors and starts it again"
OWN_LOOPS = {
    "agent/certificates.py:keep_renewing": RESTARTED,
    "agent/containers.py:sweep": RESTARTED,
    "agent/heartbeats.py:renew_overdue_leases": RESTARTED,
    "agent/instances.py:sample_cpu": RESTARTED,
    "agent/shutdown.py:stop_slow_tasks": RESTARTED,
    "member/admission.py:run": RESTARTED,
    "member/health/disk_guard.py:run": RESTARTED,
    "node/agent.py:follow_members": RESTARTED,
    "agent/heartbeats.py:run": "leases set its timing, and its error restarts the agent's job",
    "agent/supervisor_client.py:run": "its error ends the heartbeats, and so restarts the agent's job",
    "consensus/links/transport.py:_keep_linked": "Raft's links have their own backoff for each peer",
    "consensus/links/transport.py:_keep_linked_in_reverse": "the same, for a peer that cannot dial",
    "consensus/takeover.py:_run": "its error must stop the member",
    "consensus/takeover.py:_gossip": "belongs to consensus, which owns its timers",
    "probes/health.py:_repeat": "belongs to one instance, whose definition sets its timing",
    "security/acceptor.py:_accept": "waits for connections, and ends with its listener",
}

# Errors are told apart by class or code. These files read the text, because they get nothing else.
READ_BY_TEXT = {
    "raftos/common/disconnects.py": "uvloop reports a closed connection as a plain RuntimeError",
    "raftos/backup/s3_target.py": "obstore has one class for TLS and HTTP failures",
    "raftos/client/files/download.py": "released members send lost contents as `unavailable`",
    "raftos/client/outages.py": "released members send lost contents as `unavailable`",
    "raftos/client/http/pool.py": "released members have no code for an unknown token, route or field",
    "raftos/gateways/etcd/errors.py": "etcd identifies an error by its whole message",
    "raftos/gateways/etcd/locks.py": "etcd identifies an error by its whole message",
    "raftos/gateways/etcd/service.py": "etcd identifies an error by its whole message",
    "raftos/member/health/alarms.py": "released members report their trouble as text",
    "raftos/mount/store.py": "the state hash covers the code of lost locks, `denied`",
    "raftos/mount/kernel.py": "a warning is not repeated",
    "cli/raftos_cli/common/hints.py": "the state hash covers the code of a reply to nothing, `not_found`",
}
