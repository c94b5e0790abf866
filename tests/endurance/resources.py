"""Measures the resources of each daemon, supervisor and lease renewer from outside, and finds leaks.

To watch another resource, add its metric to `IDLE_GAUGES` or its files to `SCRATCH`.
"""

import os
from pathlib import Path
from statistics import median

import msgspec
import psutil
from prometheus_client.parser import text_string_to_metric_families

from raftos.config import Config
from raftos.files.store import THREADS
from raftos.node.local_agent import settings_of

MIB = 1024 * 1024
IDLE_GAUGES = ("raftos_file_buffers_in_use", "raftos_file_spools_open")
SCRATCH = ("files/drafts/*",)
"""Patterns below a member's data directory."""
ZERO_WHEN_IDLE = {"child processes", "scratch files", "record bytes", *IDLE_GAUGES}
POOL_GROWTH = {
    # Thread pools start their workers on demand: asyncio's default one, the chunk store's and the snapshots'.
    ("daemon", "threads"): min(32, os.cpu_count() + 4) + THREADS + 1,
    # SQLite connections open some of their files on first use.
    ("daemon", "descriptors"): 2,
    # Members keep as many connections to each other as they used at once.
    ("daemon", "connections between members"): 64,
}
"""Allowed growth over the baseline, at any scale. Everything else gets none."""
MEMORY_GROWTH = 0.15
"""Allowed from the middle third of the rounds to the last third."""


def _config(cluster, member):
    return msgspec.json.decode(cluster.dev.home(member).config_file.read_bytes(), type=Config)


def find_processes(cluster):
    """The processes to watch, by member name and kind. Every node must have run a task."""
    found = {}
    for member in cluster.members:
        guard_pid = int(Path(_config(cluster, member).data_dir, "agent/lock").read_bytes())
        found[member.name, "daemon"] = psutil.Process(member.pid)
        [found[member.name, "supervisor"]] = psutil.Process(guard_pid).children()
        [found[member.name, "renewer"]] = found[member.name, "supervisor"].children()
    return found


def measure(cluster, processes):
    """Counts by member name, process kind and resource. Raises if a watched process has ended."""
    counts = {}
    sockets = {key: process.net_connections("tcp") for key, process in processes.items()}
    ends = {(each.laddr, each.raddr) for owned in sockets.values() for each in owned}
    for key, process in processes.items():
        internal = sum((each.raddr, each.laddr) in ends for each in sockets[key])
        counts[*key, "descriptors"] = process.num_fds() - internal
        counts[*key, "threads"] = process.num_threads()
        counts[*key, "child processes"] = len({*process.children(recursive=True)} - {*processes.values()})
        if internal:
            counts[*key, "connections between members"] = internal
    for member in cluster.members:
        config = _config(cluster, member)
        data = Path(config.data_dir)
        work = settings_of(config, data, "", None).work
        counts[member.name, "supervisor", "scratch files"] = len(list(work.iterdir()))
        counts[member.name, "supervisor", "record bytes"] = (data / "agent/record").stat().st_size
        counts[member.name, "daemon", "scratch files"] = sum(len(list(data.glob(each))) for each in SCRATCH)
        text = cluster.request(member, "/metrics").body.decode()
        metrics = {family.name: family.samples for family in text_string_to_metric_families(text)}
        for gauge in IDLE_GAUGES:
            counts[member.name, "daemon", gauge] = int(sum(sample.value for sample in metrics[gauge]))
    return counts


def leaks(counts, baseline):
    """One message for each count that is too high for an idle cluster."""
    messages = []
    for key, count in counts.items():
        name, kind, resource = key
        limit = 0 if resource in ZERO_WHEN_IDLE else baseline[key] + POOL_GROWTH.get((kind, resource), 0)
        if count > limit:
            messages.append(f"{name} {kind}: {count} {resource}, expected at most {limit}")
    return messages


def memory_mib(processes):
    """Resident heap memory of each process, without mapped files and pooled buffers."""
    infos = {key: process.memory_info() for key, process in processes.items()}
    return {key: (info.rss - info.shared) / MIB for key, info in infos.items()}


def memory_leaks(samples):
    """One message for each process whose memory has not levelled off; `samples` has one entry per round."""
    third, messages = len(samples) // 3, []
    for key in samples[0]:
        series = [sample[key] for sample in samples]
        middle, last = median(series[-2 * third : -third]), median(series[-third:])
        if last > middle * (1 + MEMORY_GROWTH):
            messages.append(f"{' '.join(key)}: memory grew from {middle:.0f} to {last:.0f} MiB")
    return messages
