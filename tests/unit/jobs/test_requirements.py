"""What a node may cache of resolved requirements, and the export of `pylock.toml`."""

import subprocess
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from raftos.client.jobs.package import Package
from raftos.client.jobs.pylock import export_pylock
from raftos.client.jobs.requirements import pin_local_wheels, split_local
from raftos.errors import InvalidInput
from tests.trees import write

ROOT = Path("/my app")
HASH = " \\\n    --hash=sha256:ab"


@pytest.mark.parametrize(
    ("line", "argument"),
    [
        ("-e .", "--editable=."),
        ("lib/", "./lib"),
        ("./a b ; os_name == 'nt'", "./a b ; os_name == 'nt'"),
        ("a[x] @ file:///${PROJECT_ROOT}/lib", "./lib"),
        ("-e file:///${PROJECT_ROOT}/#egg=a", "--editable=."),
        ("a @ file:./repo#subdirectory=lib", "./repo/lib"),
        (f"a @ file:///my%20app/a-1-py3-none-any.whl{HASH}", "./a-1-py3-none-any.whl"),
    ],
)
def test_local_package_is_not_cached(line, argument):
    cached, [package] = split_local(f"six==1{HASH}\n{line}\nidna==2\n", ROOT)
    assert cached == f"six==1{HASH}\nidna==2\n"
    assert package.argument == argument


def test_remote_requirements_are_cached_as_they_are():
    text = "--no-index\n\na @ git+https://a.test/a@1\nb @ https://a.test/b.whl ; os_name == 'nt'\n"
    assert split_local(text, ROOT) == (text, [])


@pytest.mark.parametrize("line", ["../lib", "a @ file:///my%20apple", "a @ file:///${PROJECT_ROOT}/../lib"])
def test_package_outside_the_project_is_rejected(line):
    with pytest.raises(InvalidInput, match="outside"):
        split_local(line, ROOT)


def test_only_the_wheels_of_a_pin_are_hashed():
    hashes = {"w x/A_b-1-py3-none-any.whl": "11", "w x/a_b-2.tar.gz": "22", "six-1-py3-none-any.whl": "33"}
    assert pin_local_wheels("--find-links w x\na-b==1\nsix==1\n", ROOT, hashes).splitlines() == [
        "--find-links file://${PROJECT_ROOT}/w%20x",
        "a-b==1 --hash=sha256:11",
        "six==1",
    ]


def lock_of(*packages, **settings):
    return {"lock-version": "1.0", "packages": list(packages), **settings}


def wheel(url):
    return {"url": url, "hashes": {"sha256": "ab"}}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ({"wheels": [wheel("https://files.pythonhosted.org/a.whl")]}, f"a==1{HASH}"),
        (
            {"index": "https://a.test", "sdist": wheel("https://a.test/a.tar.gz")},
            f"--extra-index-url https://a.test\na==1{HASH}",
        ),
        ({"wheels": [wheel("https://a.test/a.whl")]}, f"a @ https://a.test/a.whl{HASH}"),
        ({"wheels": [{"path": "w/a.whl"}]}, "--find-links ./w\na==1"),
        ({"directory": {"path": "lib", "editable": True}}, "-e ./lib/"),
        (
            {"vcs": {"type": "git", "url": "https://a.test/a", "commit-id": "c", "subdirectory": "s"}},
            "a @ git+https://a.test/a@c#subdirectory=s",
        ),
    ],
)
def test_each_source_of_a_pylock_is_exported(source, expected):
    assert export_pylock(lock_of({"name": "a", "version": "1", **source}), (), ()) == (f"{expected}\n", "")


@pytest.mark.parametrize(
    ("extras", "groups", "expected"), [((), (), "ad"), (["Fast"], (), "ab"), ((), ["dev"], "acd")]
)
def test_pylock_installs_its_default_groups_and_the_selection(extras, groups, expected):
    markers = {
        "a": '"default" in dependency_groups',
        "b": "'fast' in extras",
        "c": '"dev" in dependency_groups or os_name == "none"',
        "d": "'fast' not in extras",
    }
    packages = [
        {"name": name, "marker": each, "archive": {"url": "https://a.test"}} for name, each in markers.items()
    ]
    settings = {"extras": ["fast"], "dependency-groups": ["dev"], "default-groups": ["default"]}
    exported, _ = export_pylock(lock_of(*packages, **settings), extras, groups)
    requirements = map(Requirement, exported.splitlines())
    assert "".join(each.name for each in requirements if each.marker and each.marker.evaluate()) == expected


@pytest.mark.parametrize(
    ("lock", "extras"),
    [({}, ()), ({"lock-version": "2.0"}, ()), (lock_of({"name": "a"}), ()), (lock_of(), ["missing"])],
)
def test_unusable_pylock_is_rejected(lock, extras):
    with pytest.raises(InvalidInput, match="pylock"):
        export_pylock(lock, extras, ())


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("is_ignored", [False, True])
@pytest.mark.parametrize(
    "name", ["pdm.lock", "Pipfile.lock", "pixi.lock", "requirements.lock", "pylock.dev.toml"]
)
def test_foreign_lock_is_rejected_until_it_is_excluded(name, is_ignored):
    write({name: "", ".gitignore": name if is_ignored else ""})
    subprocess.run(["git", "init", "--quiet"], check=True)
    with pytest.raises(InvalidInput, match=f"--exclude {name}"):
        Package(None, module="a", project=".")
    assert not Package(None, module="a", project=".", exclude=[name]).manifest["environment"]


@pytest.mark.usefixtures("project")
def test_git_ignored_requirements_are_neither_sent_nor_dropped():
    write({"requirements.txt": "six", ".gitignore": "*.txt"})
    subprocess.run(["git", "init", "--quiet"], check=True)
    with pytest.raises(InvalidInput, match="git-ignored"):
        Package(None, module="a", project=".")
