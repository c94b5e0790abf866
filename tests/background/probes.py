"""Finds the daemon's background jobs, and observes in real daemons which of them have done work."""

import ast
import inspect
import re
from contextvars import ContextVar
from functools import wraps
from pathlib import Path
from pkgutil import resolve_name

import raftos
from raftos.common import background

WORK = {
    "address": "node.addresses:follow_host",
    "admission control": "member.admission:AdmissionControl._adapt",
    "agent": "agent.agent:Agent.start",
    "alarm changes": "member.health.notify.changes:ChangeTracker.observe",
    "alarm webhook": "member.health.notify.changes:ChangeTracker.mark_sent",
    "alarms": "member.health.alarm_log:AlarmLog.update",
    "audit log": "member.auth.audit:Audit._commit",
    "audit summary": "member.auth.audit:Audit._queue",
    "beacons": "member.handlers.beacons:Beacons._start_sending",
    "cache eviction": "agent.programs:run",
    "certificate renewal": "security.certificates:Certificates.renew",
    "checkpoint": "node.checkpoints:checkpoint",
    "cut-off timer": "member.health.cut_off:CutOffTimer.observe",
    "chunk demotion": "files.tiering:TierWorker._move",
    "chunk promotion": "files.tiering:TierWorker._move",
    "chunk repair": "files.repair:RepairWorker._fetch_large",
    "chunk salvage": "files.store:Store.run",
    "cold disk check": "files.tiering:TierWorker._run",
    "connection timeouts": "api.http.connection:Connection.check_timeouts",
    "container cleanup": "agent.containers:ContainerEngine._call",
    "damaged chunks": "files.manager:Files._repair_damaged",
    "disk guard": "state.machine:Machine.measure_space",
    "endpoints": "node.addresses:EndpointCheck.check",
    "etcd compaction": "member.writes:WritePath.submit_own",
    "etcd endpoint": "gateways.etcd.endpoints:Endpoints.announce",
    "garbage collection": "files.store:Store.remove",
    "GPU sampling": "agent.gpu_sampler:parse",
    "heartbeat URL": "member.health.notify.receiver:Receiver.send",
    "image eviction": "agent.containers:ContainerEngine._evict",
    "instance certificates": "agent.certificates:_install",
    "instance sampling": "agent.instances:cpu_ms",
    "interrupted purges": "files.gc:GarbageCollector.purge",
    "job file expiry": "node.background:Background._submit",
    "lease renewal": "agent.heartbeats:Heartbeats._send_heartbeat",
    "liveness": "control.view:LastResponses.note",
    "load history": "member.health.load_history:LoadHistory._add",
    "load sampling": "agent.load_sampler:LoadSampler.sample",
    "lost chunks": "state.domains.files:copies_of",
    "member list": "node.agent:save_endpoints",
    "member repair": "node.repair.watcher:RepairWatcher._request_repair",
    "missed uploads": "files.repair:RepairWorker.mark_unchecked",
    "object expiry": "node.background:Background._submit",
    "output names": "agent.output_names:write_json",
    "output upload": "agent.output_upload:OutputUploader._upload",
    "placement groups": "files.repair:RepairWorker.assign",
    "planners": "node.background:Background._submit",
    "quarantine record": "member.health.quarantine:Quarantine.persist",
    "queue loading": "scheduler.loop:SchedulerTerm._load_queue",
    "readiness": "files.manager:Files._start_serving",
    "registration": "member.member:Member.register",
    "replica check": "files.repair:RepairWorker.recheck",
    "rotation marker": "node.retirement:sync_folder",
    "scheduler": "scheduler.loop:SchedulerTerm._submit",
    "scrub": "files.store:Store.scrub",
    "search index": "member.search_indexer:SearchIndexer._run_step",
    "secret rotation": "member.writes:WritePath.submit",
    "services": "member.writes:WritePath.submit",
    "session checks": "agent.session.runtime:SessionRuntime.check",
    "shutdown": "agent.agent:Agent.interrupt",
    "token uses": "member.writes:WritePath.submit",
    "state scan": "node.scan:Scanner.scan",
    "store directories": "files.store:Store.run",
    "store enrollment": "files.manager:Files._enroll",
    "task address": "agent.heartbeats:find_address",
    "task cleanup": "agent.agent:Agent._clean_up_soon",
    "task tokens": "agent.task_tokens:TaskTokens.renew",
    "triggers": "member.writes:WritePath.submit",
    "unreferenced chunks": "files.gc:GarbageCollector.release",
    "watchers": "api.routes.watch:Streams._bookmark",
    "writeback": "node.writeback:Writeback.write_wal",
}
"""For each job, a function of `raftos` that the job completes only in a round in which it has work."""

_job = ContextVar("job", default="")


def named_in_source():
    """The jobs with a literal name. The daemons report the others when they start them."""
    names = set()
    for file in Path(raftos.__file__).parent.rglob("*.py"):
        if re.search(r"\bJobs\b", text := file.read_text()):
            for node in ast.walk(ast.parse(text)):
                match node:
                    case ast.Call(ast.Attribute(attr="every"), [_, ast.Constant(str(name)), _]):
                        names.add(name)
                    case ast.Call(ast.Attribute(attr="start"), [ast.Constant(str(name)), _]):
                        names.add(name)
    return names


def owner_of(function):
    """The module or class that has a function of `WORK`, and the function's name."""
    module, _, path = function.partition(":")
    owner, _, name = path.rpartition(".")
    return resolve_name(f"raftos.{module}:{owner}"), name


def install(folder):
    """Make this daemon create `started/JOB` and `worked/JOB` in `folder`. Its behaviour stays the same."""
    repeat = background._repeat
    started = Path(folder, "started")

    async def run_as_job(name, *arguments):
        _job.set(name)
        (started / name).touch()
        await repeat(name, *arguments)

    background._repeat = run_as_job
    for job, function in WORK.items():
        owner, name = owner_of(function)
        setattr(owner, name, _observed(getattr(owner, name), Path(folder, "worked", job)))


def _observed(function, marker):
    def note(result):
        if _job.get() == marker.name:
            marker.touch()
        return result

    @wraps(function)
    def call(*arguments, **options):
        return note(function(*arguments, **options))

    @wraps(function)
    async def call_async(*arguments, **options):
        return note(await function(*arguments, **options))

    return call_async if inspect.iscoroutinefunction(function) else call
