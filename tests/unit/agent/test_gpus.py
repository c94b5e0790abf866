"""GPU detection, with a script in place of nvidia-smi."""

import pytest
from structlog.testing import capture_logs

from raftos.agent import gpus
from tests.unit.agent.nvidia_smi import install_nvidia_smi

TWO = "echo 'WARNING: infoROM'; echo GPU-a-1; echo GPU-b-2"


@pytest.mark.parametrize(
    ("minors", "script", "expected"),
    [
        ("0 1", TWO, ("0", "1")),
        ("3", "echo GPU-a-1", ("GPU-a-1",)),
        ("0 1 2 3", TWO, ("GPU-a-1", "GPU-b-2")),  # The device cgroup allows only two.
        ("", f"touch $DEVICES/nvidia0 $DEVICES/nvidia1; {TWO}", ("0", "1")),
        ("3 5", "exit 9", ("0", "1")),
        ("3", "exec sleep 600", ("0",)),
        ("", "echo No devices were found; exit 6", ()),
    ],
)
def test_gpus_have_names_that_cuda_accepts(tmp_path, monkeypatch, minors, script, expected):
    install_nvidia_smi(tmp_path, monkeypatch, script)
    monkeypatch.setenv("DEVICES", str(tmp_path))
    monkeypatch.delenv(gpus.VISIBLE, raising=False)
    if "sleep" in script:
        monkeypatch.setattr(gpus, "TIMEOUT_S", 0.1)
    for name in ("ctl", "-uvm", *minors.split()):
        (tmp_path / f"nvidia{name}").touch()
    assert gpus.detect_gpus(tmp_path) == expected


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        ("1", "GPU-b-2"),
        ("1, 0,1", "GPU-b-2 GPU-a-1"),
        ("GPU-b", "GPU-b"),
        ("0,7,1", "GPU-a-1"),
        ("-1", ""),
        ("", ""),
    ],
)
def test_daemon_offers_only_its_visible_gpus(tmp_path, monkeypatch, listed, expected):
    install_nvidia_smi(tmp_path, monkeypatch, TWO)
    monkeypatch.setenv(gpus.VISIBLE, listed)
    found = gpus.detect_gpus(tmp_path)
    assert list(found) == expected.split()
    assert gpus.inherited_variables(found) == ({} if found else {gpus.VISIBLE: listed})
    with capture_logs() as logs:
        gpus.check_declared(found, 2)
    assert bool(logs) == (len(found) < 2)
