"""What jobs, services and triggers with a script get by default, on a real daemon."""

from pathlib import Path

import pytest

from raftos.errors import RaftosError
from tests.trees import write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), pytest.mark.usefixtures("project")]


def test_script_cannot_delete_its_owners_data(node):
    write({"job.sh": "raftos kv del prod/x"})
    node.cli("kv", "put", "prod/x", "1")
    assert node.cli("run", "job.sh").exit_code != 0
    assert node.cli("kv", "get", "prod/x").stdout == "1\n"
    assert node.cli("run", "job.sh", "--access", "user").exit_code == 0
    assert node.cli("kv", "get", "prod/x").exit_code == 3


def test_kept_logs_have_no_unencrypted_copy(node):
    write({"job.sh": "echo confidential"})
    with node.client() as client:
        done = client.jobs.run("job.sh", keep_logs=True)
        client.files.get_tree("/.jobs/admin", "stored")
    assert node.cli("logs", done.id).stdout == "confidential\n"
    assert b"confidential\n" not in [
        each.read_bytes() for each in Path("stored").rglob("*") if each.is_file()
    ]


def test_output_directory_that_receives_nothing_is_a_failure(node):
    write({"job.sh": "echo 1 > result.csv", "f.toml": 'steps.a.script = "job.sh"'})
    for command in (("run", "job.sh"), ("flow", "run", "f.toml")):
        ran = node.cli(*command, "--output-dir", "out")
        assert ran.exit_code == 1
        assert "has stored no output" in ran.stderr
    with node.client() as client, pytest.raises(RaftosError, match="RAFTOS_OUTPUT"):
        client.jobs.run("job.sh", output_dir="out")


def test_service_keeps_its_access_until_apply_says_that_it_goes(node):
    write({"app.sh": "sleep 600", "app.toml": '[service.app]\nscript = "app.sh"\nreplicas = 0'})
    with node.client() as client:
        client.services.run("app", script="app.sh", replicas=0, access="user")
        client.services.update("app", ["again"], script="app.sh")
        assert client.services.show("app").current.spec.access == "user"
        for options in (["--dry-run"], []):
            assert "takes the access `user` away" in node.cli("apply", "-f", "app.toml", *options).stderr
        assert client.services.show("app").current.spec.access is None
        assert node.cli("apply", "-f", "app.toml").stderr == ""


def test_trigger_runs_a_slurm_array_only_with_a_count(node):
    write({"job.sh": "#SBATCH --array=1-3\n"})
    add = ("trigger", "add", "nightly", "--cron", "@yearly", "--script", "job.sh")
    assert node.cli(*add).exit_code == 2
    assert node.cli(*add, "--count", "3").exit_code == 0
