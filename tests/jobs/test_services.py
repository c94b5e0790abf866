"""The manual's service examples that need libraries."""

import json
import shutil
import subprocess

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.gateway import run_example
from tests.ports import free_port
from tools.markdown import ROOT

pytestmark = pytest.mark.timeout(300)
WRITE_MODEL = """
import onnx, onnx.parser
text = '<ir_version: 8, opset_import: ["": 17]> square (float[N, 2] x) => (float[N, 2] y) { y = Mul(x, x) }'
onnx.save(onnx.parser.parse_model(text), "model.onnx")
"""


@pytest.fixture(scope="module")
def dns_port():
    return free_port()


@pytest.fixture(scope="module")
def edge(tmp_path_factory, task_env, caches, dns_port):
    with running_cluster(tmp_path_factory.mktemp("edge"), 1) as made:
        made.configure(
            made.members[0],
            labels={"tier": "edge"},
            resources={"cpu": 2000},
            dns_listen=f"127.0.0.1:{dns_port}",
            task_env=task_env | caches,
        )
        made.start()
        made.settle()
        yield made


def test_standing_dask_cluster(edge, dns_port):
    assert int(run_example(edge, "dask_service.py", DNS_PORT=str(dns_port))) == sum(n * n for n in range(100))


def test_onnx_inference(edge, tmp_path):
    shutil.copy(ROOT / "docs/examples/onnx_service.py", tmp_path)
    subprocess.run(
        ["uv", "run", "--no-project", "--with", "onnx==1.24.0", "python", "-c", WRITE_MODEL],
        cwd=tmp_path,
        check=True,
    )
    assert json.loads(run_example(edge, "onnx_service.py", tmp_path)) == [[1, 4], [9, 16]]
