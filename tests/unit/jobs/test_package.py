"""What the client and the node do with a job's files, without a cluster."""

import json
import os
from pathlib import Path

import pytest

from raftos.agent.job_runtime import JobRuntime
from raftos.bundled.catalog import JOBS
from raftos.client.jobs.outputs import Destinations
from raftos.client.jobs.package import Package
from raftos.client.jobs.script import read_script
from raftos.errors import InvalidInput
from raftos.launcher.layout import shard_of
from tests.trees import write

pytestmark = pytest.mark.usefixtures("project")


def test_item_that_names_a_directory_gets_all_its_files():
    write({"job.sh": "", "in/a/1": "", "in/a/deep/2": "", "in/ab": ""})
    package = Package("job.sh", inputs=["."], items=["in/a/"])
    manifest = json.loads(package.contents[package.sha256])
    shard = json.loads(package.contents[manifest["shards"][shard_of("in/a/", 1)]])
    assert set(manifest["files"]) == {"job.sh", "in/ab"}
    assert set(shard["in/a/"]) == {"in/a/1", "in/a/deep/2"}


def test_script_outside_the_directory_stays_beside_its_inputs():
    write({"../src/job.py": "", "../src/data": ""})
    package = Package("../src/job.py", ["../src/data", "/etc"], ["../src"])
    assert package.command == ["python3", "./src/job.py", "src/data", "/etc"]


@pytest.mark.parametrize("inputs", [["a", "../a"], ["fifo"], ["loop"], ["../job.sh"], [""], ["\udcff"]])
def test_input_that_cannot_be_sent_is_an_error(inputs):
    write(dict.fromkeys(["job.sh", "../job.sh", "a", "../a", "loop/a", "\udcff"], ""))
    os.mkfifo("fifo")
    Path("loop/again").symlink_to(".")
    with pytest.raises(InvalidInput):
        Package("job.sh", inputs=inputs)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_script_saved_on_windows(encoding):
    Path("job").write_text("#!/bin/bash -e\r\necho\r\n", encoding)
    assert read_script(Path("job"))[:2] == (b"#!/bin/bash -e\necho\n", ["/bin/bash", "-e"])


@pytest.mark.parametrize("block", ["# dependencies = [\n# ///\n", '# dependencies = ["six"]\n'])
def test_bad_dependency_block(block):
    write({"job.py": f"# /// script\n{block}"})
    with pytest.raises(InvalidInput, match=r"job\.py"):
        read_script(Path("job.py"))


def test_catalog_lists_every_script():
    files = {job.file for job in JOBS.values()}
    directory = min(files).parent
    assert {*files, directory / "dask_node.py"} == set(directory.glob("*.py"))  # `client.dask` runs that one.


def test_outputs_stay_in_their_directory_and_do_not_replace_each_other():
    destinations = Destinations(Path("out"))
    Path("out/link").symlink_to("..")
    names = ["a/b", "a", "a/b/c", "link/x"]
    chosen = [destinations.choose(str(task), name) for task, name in enumerate(names)]
    assert chosen == [Path("out/a/b"), Path("out/task-1/a"), Path("out/task-2/a/b/c"), None]
    assert len(destinations.problems) == 3


def test_node_reports_a_python_that_the_task_user_cannot_run(monkeypatch, tmp_path):
    write({"python3": "#!/bin/sh\n"})
    Path("python3").chmod(0o700)
    monkeypatch.setattr("sys.executable", str(Path("python3").absolute()))
    monkeypatch.setattr("raftos.agent.job_runtime.SHELL_PATH", "")
    monkeypatch.delenv("PATH")
    assert JobRuntime(None, tmp_path, {}).labels()["launcher"] == "yes"
    assert JobRuntime("nobody", tmp_path, {}).labels()["launcher"].startswith("no: nobody")


def test_suffix_selects_the_interpreter_in_any_case():
    write({"JOB.PY": "", "JOB.BASH": ""})
    assert [read_script(Path(name)).interpreter for name in ("JOB.PY", "JOB.BASH")] == [["python3"], ["bash"]]


def test_mixed_line_ends_are_kept_with_a_warning(caplog):
    Path("job.sh").write_bytes(content := b"#!/bin/sh\nX=ok\r\n")
    assert read_script(Path("job.sh")).content == content
    assert "job.sh, line 2 ends with CRLF" in caplog.text


@pytest.mark.parametrize(
    "rest", [f"# a={'[' * 600}{']' * 600}\n# ///\n", "# /// script\n" * 100_000], ids=["deep", "many-starts"]
)
def test_extreme_dependency_block(rest):
    write({"job.py": f"# /// script\n{rest}"})
    with pytest.raises(InvalidInput, match=r"job\.py"):
        read_script(Path("job.py"))
