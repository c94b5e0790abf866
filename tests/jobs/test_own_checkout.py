"""raftos runs its own unit tests from its checkout."""

import hashlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tools.markdown import ROOT

TESTS = [f"tests/unit/jobs/test_{name}.py" for name in ("fanout", "expiry", "flow_definition")]
SECRET = b"TOKEN=not for the cluster"


@pytest.mark.timeout(900)
def test_unit_tests_run_on_three_nodes_and_ignored_files_stay_here(cluster, project):
    subprocess.run(["git", "init", "--quiet"], check=True)
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for name in filter(lambda name: (ROOT / name).exists(), listed.splitlines()):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, name)
    Path(".git/info/exclude").write_text(".env\n")
    Path(".env").write_bytes(SECRET)
    Path("pytest.sh").write_text('pytest -q --junitxml "$RAFTOS_OUTPUT/${1##*/}.xml" "$1"')
    line = "run --project . pytest.sh --each - --output-dir ../out -o json -- {}"
    ran = cluster.cli(*line.split(), stdin="\n".join(TESTS).encode())
    assert ran.exit_code == 0, ran.stderr + ran.stdout
    for name in TESTS:
        report = Path("../out", f"{Path(name).name}.xml").read_text()
        assert 'errors="0" failures="0"' in report
        assert "<testcase" in report
    with cluster.client() as client:
        assert len({task.node for task in client.tasks.list(submission=json.loads(ran.stdout)["id"])}) == 3
        staged = {entry.name for entry in client.files.ls("/.jobs/admin/staged")}
    assert hashlib.sha256(Path("tox.ini").read_bytes()).hexdigest() in staged
    assert hashlib.sha256(SECRET).hexdigest() not in staged
