"""The manual's examples that need libraries: dependencies, torchrun and tracing."""

import json
import os
import shutil
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.cluster.harness.daemons import running_cluster
from tests.trees import read, write
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("project")]


def run_example(cluster, script):
    [command] = [each.text for each in blocks(ROOT / "docs/howto/jobs.md", "sh") if script in each.text]
    shutil.copytree(ROOT / "docs/examples", ".", dirs_exist_ok=True)
    with cluster.environment():
        done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_torchrun(cluster):
    [line] = [each for each in run_example(cluster, "torchrun.sh").splitlines() if each.startswith("{")]
    result = json.loads(line)
    assert result["ranks"] == 2
    assert result["accuracy"] > 0.95
    assert Path("out/model.pt").exists()


def test_unknown_dependency_fails_at_the_client(cluster, monkeypatch):
    monkeypatch.setenv("UV_OFFLINE", "1")
    write({"job.py": '# /// script\n# dependencies = ["no-such-library"]\n# ///\n'})
    ran = cluster.cli("run", "job.py", "--count", "5")
    assert ran.exit_code == 2
    assert "no-such-library" in ran.stderr


def test_edited_script_reuses_its_environment_without_uv(run):
    script = (
        '# /// script\n# dependencies = ["six"]\n# ///\nimport json, six; print(json.dumps(six.__file__))'
    )
    write({"a.py": script, "b.py": f"{script}  # Edited."})
    assert run("a.py", has_outputs=False) == run("b.py --env RAFTOS_JOB_UV=false", has_outputs=False)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to run tasks as another user")
@pytest.mark.parametrize("uid_base", [0, 200_000])
def test_dependencies_are_installed_on_an_isolated_node(tmp_path, task_env, uid_base):
    write({"job.py": '# /// script\n# dependencies = ["six"]\n# ///\nimport six; print(six.__file__)'})
    with tempfile.TemporaryDirectory() as public, running_cluster(tmp_path, 1) as made:
        Path(shutil.copy(shutil.which("uv"), public)).parent.chmod(0o755)
        made.configure(
            made.members[0],
            task_user="nobody",
            task_uid_base=uid_base,
            task_home_dir=f"{public}/homes",
            task_env={**task_env, "PATH": f"{public}:{os.environ['PATH']}"},
        )
        made.start()
        made.settle()
        ran = made.cli("run", "job.py")
    assert ran.exit_code == 0, ran.stderr
    assert ran.stdout.startswith(f"{public}/homes") == bool(uid_base), ran.stderr


@pytest.fixture
def collector():
    spans = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = ExportTraceServiceRequest.FromString(
                self.rfile.read(int(self.headers["Content-Length"]))
            )
            spans.extend(request.resource_spans[0].scope_spans[0].spans)
            self.send_response(200 if self.path == "/v1/traces" else 404)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}", spans
        server.shutdown()


def test_flow_is_exported_as_one_trace(cluster, collector):
    url, spans = collector
    [example] = blocks(ROOT / "docs/howto/flows.md", "toml")
    flaky = 'retries = 1\ncommand = "printf $TRACEPARENT > $RAFTOS_OUTPUT/id; [ $RAFTOS_TASK_ATTEMPT = 2 ]"'
    write({"flow.toml": f"{example.text}\n[steps.flaky]\n{flaky}", "texts/a.txt": "a", "texts/b.txt": "b b"})
    ran = cluster.cli("flow", "run", "flow.toml", "--output-dir", "out", "--otlp", url, "-o", "name")
    assert ran.exit_code == 0, ran.stderr
    [trace_id] = {span.trace_id.hex() for span in spans}
    [step] = [span.span_id for span in spans if span.name == "flaky"]
    assert read("out") == {"report/words.json": "[1, 2]", "flaky/id": f"00-{trace_id}-{step.hex()}-01"}
    assert [span.status.code for span in spans if span.parent_span_id == step] == [2, 0]
    assert len({span.span_id for span in spans}) == 1 + 3 + 5
    assert all(0 < span.start_time_unix_nano <= span.end_time_unix_nano for span in spans)
    assert cluster.cli("flow", "show", ran.stdout.strip(), "--otlp", f"{url}/wrong").exit_code == 5
