"""A job sends and gets only what it was given."""

import shutil
import subprocess
from pathlib import Path

import pytest

from raftos.client.files.excludes import Excludes
from raftos.client.jobs.package import Package
from raftos.client.jobs.submission import task_arguments
from raftos.client.jobs.tree import project_files
from raftos.errors import InvalidInput
from tests.trees import write

pytestmark = pytest.mark.usefixtures("project")

FOLDER = "/.jobs/ann/staged"


@pytest.mark.parametrize(
    "private", [".env", "app/.env", ".env.production", ".env~", "app/.git/config", ".env/key"]
)
def test_private_file_inside_an_input_is_rejected(private):
    write({"job.sh": "", private: "password"})
    with pytest.raises(InvalidInput, match="--exclude"):
        Package("job.sh", inputs=["."])


@pytest.mark.parametrize(
    "name", [".env.example", "app/.env.sample", "prod.env", ".environment", ".gitignore"]
)
def test_similar_names_are_sent(name):
    write({"job.sh": "", name: ""})
    assert name in Package("job.sh", inputs=["."]).sources


def test_private_file_is_sent_if_named_and_omitted_if_excluded():
    write({"job.sh": "", ".env": "", "app/.env": "", "app/.git/HEAD": "", "app/.git/config": ""})
    package = Package("job.sh", inputs=[".", ".env", "app/.git/HEAD"], exclude=["app/.env", "config"])
    assert set(package.sources) == {".env", "app/.git/HEAD"}
    with pytest.raises(InvalidInput, match=r"app/\.env"):
        Package("job.sh", inputs=[".", ".env", "app/.git"])


def test_link_to_a_private_file_must_be_named():
    write({"job.sh": "", ".env": "password", "data": "", "d/a": ""})
    Path("d/data").symlink_to("../data")
    Path("d/cfg").symlink_to("../.env")
    with pytest.raises(InvalidInput, match="d/cfg"):
        Package("job.sh", inputs=["d"])
    assert set(Package("job.sh", inputs=["d", "d/cfg"]).sources) == {"d/a", "d/cfg", "d/data"}


def test_item_does_not_name_a_private_file():
    write({"job.sh": "", ".env": "", "data": ""})
    with pytest.raises(InvalidInput, match=r"\.env"):
        Package("job.sh", inputs=["{}"], items=[".env", "data"])


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_project_needs_its_private_file_named_or_ignored():
    write({"job.sh": "", ".env": ""})
    with pytest.raises(InvalidInput, match=r"\.env"):
        Package("job.sh", project=".")
    assert ".env" in Package("job.sh", project=".", inputs=[".env"]).sources
    write({".gitignore": ".env\n"})
    assert ".env" not in Package("job.sh", project=".").project_files


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_project_outside_git_has_the_files_that_git_would_track(line_end):
    names = "s.key a.log keep.log build/x src/build/x src/a.log src/b.log src/top top d/e/f.tmp x/keep.log"
    write(dict.fromkeys(names.split(), ""))
    rules = [
        "\ufeff*.log",
        "!keep.log",
        "",
        "# comment",
        "/build/",
        "/top",
        "d/**/*.tmp",
        "x/",
        "*.[[:alpha:]]ey",
        "e\\",
    ]
    Path(".gitignore").write_bytes(line_end.join(rules).encode())
    Path("src/.gitignore").write_text("!a.log\n")
    found = sorted(project_files(Path.cwd(), Excludes(())).sent)
    assert "s.key" not in found
    subprocess.run(["git", "init", "-q"], check=True)
    assert found == sorted(project_files(Path.cwd(), Excludes(())).sent)


@pytest.mark.parametrize(
    ("script", "options", "access"),
    [
        ("job.sh", {}, "none"),
        ("job.sh", {"access": "user"}, "user"),
        ("quantum.bell", {}, "none"),
        ("analytics.tune", {}, "user"),
        ("analytics.tune", {"access": "none"}, "none"),
    ],
)
def test_access_is_only_what_was_asked_for(script, options, access, monkeypatch):
    monkeypatch.setattr("raftos.client.jobs.script._lock", lambda *_: b"")
    write({"job.sh": "", "data.csv": ""})
    assert task_arguments(Package(script, ["data.csv"]), FOLDER, options)["access"] == access


@pytest.mark.parametrize("line", ["--array=0-9", "--arr 0-9", "-a 1,2", "-J name -a0-3"])
def test_slurm_array_must_become_an_array(line):
    write({"job.sh": f"#!/bin/sh\n#SBATCH {line}\n"})
    with pytest.raises(InvalidInput, match="--count"):
        task_arguments(Package("job.sh"), FOLDER, {})
    assert task_arguments(Package("job.sh"), FOLDER, {"count": 10})["count"] == 10
    assert task_arguments(Package("job.sh", items=["a"]), FOLDER, {})["items"] == ["a"]


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_project_outside_git_need_not_name_the_leftovers_of_tools(caplog):
    leftovers = [".DS_Store", "src/.DS_Store", "src/app.egg-info/PKG-INFO", ".coverage", ".idea/misc.xml"]
    write({"job.sh": "", ".gitignore": "\n".join(leftovers), **dict.fromkeys(leftovers, "")})
    Package("job.sh", project=".")
    assert not caplog.text


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_project_outside_git_needs_its_ignored_files_named(caplog):
    write({"job.sh": "", "data/a.csv": "", "data/b.csv": "", "a.log": "", ".gitignore": "data\n*.log\n"})
    with pytest.raises(InvalidInput, match=r"a\.log, data/a"):
        Package("job.sh", project=".")
    with pytest.raises(InvalidInput, match=r"names a\.log;"):
        Package("job.sh", project=".", inputs=["data"])
    assert "data/a.csv" in Package("job.sh", project=".", inputs=["data"], exclude=["*.log"]).sources
    subprocess.run(["git", "init", "-q"], check=True)
    Package("job.sh", project=".")
    assert not caplog.text
