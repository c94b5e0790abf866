"""Capacity follows the cgroup limits. `tests/deploy/test_systemd.py` checks the same on a real unit."""

import os

import psutil
import pytest

from raftos.agent.capacity import capacity

V2 = ("0::", "cgroup2 cgroup2 rw")
V1 = ("4:cpu,memory:", "cgroup cgroup rw,cpu,memory")
V2_LIMITS = {"cpu.max": "50000 100000", "memory.max": 4096}
V2_HIGHER = {"cpu.max": "75000 100000", "memory.max": 8192}
V2_NONE = {"cpu.max": "max 100000", "memory.max": "max"}
V1_LIMITS = {"cpu.cfs_quota_us": 50000, "cpu.cfs_period_us": 100000, "memory.limit_in_bytes": 4096}
V1_NONE = {"cpu.cfs_quota_us": -1, "cpu.cfs_period_us": 100000, "memory.limit_in_bytes": 2**63 - 4096}
LIMITED = (500, 4096)
HOST = (len(os.sched_getaffinity(0)) * 1000, psutil.virtual_memory().total)


@pytest.mark.parametrize(
    ("version", "root", "own", "groups", "expected"),
    [
        (V2, "/", "/slice/unit/daemon", {"slice": V2_HIGHER, "slice/unit": V2_LIMITS}, LIMITED),
        (V2, "/", "/slice/unit", {"slice": V2_LIMITS, "slice/unit": V2_HIGHER}, LIMITED),
        (V2, "/", "/", {"": V2_LIMITS}, LIMITED),
        (V2, "/", "/unit", {"unit": V2_NONE, "other": V2_LIMITS}, HOST),
        (V1, "/", "/slice/unit", {"slice": V1_LIMITS, "slice/unit": V1_NONE}, LIMITED),
        (V1, "/docker/1", "/docker/1", {"": V1_LIMITS}, LIMITED),
        (V1, r"/a\134x2db", r"/a\x2db/unit", {"unit": V1_LIMITS}, LIMITED),
        (V1, "/", "/unit", {"unit": V1_NONE}, HOST),
    ],
)
def test_the_lowest_limit_applies(tmp_path, version, root, own, groups, expected):
    prefix, filesystem = version
    mount = tmp_path / "mount"
    (tmp_path / "cgroup").write_text(f"{prefix}{own}\n")
    (tmp_path / "mountinfo").write_text(f"37 36 0:33 {root} {mount} rw shared:9 - {filesystem}\n")
    for group, files in groups.items():
        (mount / group).mkdir(parents=True)
        for name, value in files.items():
            (mount / group / name).write_text(f"{value}\n")
    found = capacity({}, tmp_path)
    assert (found["cpu"], found["memory"]) == expected
