"""Patterns in `raftos fs` and in flows select what Bash selects."""

import json
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from raftos import Client
from raftos.common.patterns import expand_local
from tests.trees import write

NAMES = [
    "a",
    "b",
    "ab",
    "k1",
    "A",
    "7",
    ".a",
    "a.b",
    "-",
    "^",
    "!",
    "]",
    "a]",
    "a b",
    "é",
    "É",
    "_",
    "a\\b",
    "x*",
]
ATOMS = [
    *"aabk1.-^!]_é",
    *["*"] * 12,
    *["?"] * 4,
    "**",
    r"\a",
    r"\*",
    r"\\",
]
MEMBERS = [
    *"abk17A._é^!*",
    *["a-k", "0-9", "A-Z", "k-a", r"\]", r"\-", "[.b.]", "[.a.]-c"],
    "[=a=]7",  # Bash 5.2 misses the bracket that closes a set directly after an equivalence class.
    *(f"[:{name}:]" for name in ("alpha", "alnum", "digit", "upper", "lower", "punct", "space", "xdigit")),
]


def random_tree(rng, depth=3):
    for name in rng.sample(NAMES, 2 + 3 * depth):
        if depth > 1 and rng.random() < 0.4:
            yield from (f"{name}/{inner}" for inner in random_tree(rng, depth - 1))
        else:
            yield name


def random_bracket(rng):
    first = rng.choice(["", "", "", "]", "-"])
    members = "".join(rng.sample(MEMBERS, rng.randint(1, 2))).lstrip("^!") or "a"
    return f"[{rng.choice(['', '', '^', '!'])}{first}{members}{rng.choice(['', '', '', '-'])}]"


def random_pattern(rng):
    parts = []
    for _ in range(rng.randint(1, 3)):
        atoms = [
            random_bracket(rng) if rng.random() < 0.3 else rng.choice(ATOMS) for _ in range(rng.randint(1, 2))
        ]
        parts.append("**" if rng.random() < 0.25 else "".join(atoms))
    is_usable = set("*?[") & set("".join(parts)) and not {".", ".."} & set(parts)
    return "/".join(parts) + rng.choice(["", "", "", "/"]) if is_usable else random_pattern(rng)


def bash_matches(patterns, *options):
    """Return the existing paths that Bash selects for each pattern."""
    bash = shutil.which("bash")
    if bash is None or subprocess.run([bash, "-O", "globstar", "-c", ":"], check=False).returncode:
        pytest.skip("needs Bash 4")
    script = "".join(
        f'for p in {each}; do [[ -e $p ]] && printf "%s\\t" "$p"; done; echo\n' for each in patterns
    )
    done = subprocess.run(
        [bash, "-O", "globstar", *options],
        input=script,
        env=os.environ | {"LC_ALL": "C.UTF-8"},
        capture_output=True,
        encoding="utf-8",
        check=True,
    )
    return [
        sorted({path.rstrip("/") for path in line.split("\t") if path}) for line in done.stdout.splitlines()
    ]


def listed(raftos, *command):
    return raftos("fs", *command, "-o", "name").stdout.splitlines()


def store(*paths):
    with Client() as client:
        client.files.put_many([(path, path.encode()) for path in paths])


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_ls_selects_the_same_paths_as_bash(raftos, file_cluster, tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.chdir(tmp_path)
    write({f"t/{path}": "" for path in random_tree(rng)})
    Path("t/empty").mkdir()
    assert raftos("fs", "sync", "t", "/t").exit_code == 0
    patterns = [f"t/{random_pattern(rng)}" for _ in range(150 if seed else 30)]
    expected = bash_matches(patterns, "-O", "dotglob")
    assert sum(map(bool, expected)) > len(patterns) / 5
    for pattern, paths in zip(patterns, expected, strict=True):
        if not Path(pattern).exists():  # A path that exists as written is no pattern.
            assert listed(raftos, "ls", f"/{pattern}") == [f"/{path}" for path in paths], pattern


@pytest.mark.parametrize("seed", range(3))
def test_flows_select_the_same_paths_as_bash_without_dotglob(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.chdir(tmp_path)
    write({f"t/{path}": "" for path in random_tree(rng)})
    patterns = [
        rng.choice(["t/", "./t/", "t/../t/", f"{tmp_path}/t/"]) + random_pattern(rng) for _ in range(200)
    ]
    patterns = [each for each in patterns if not each.rstrip("/").endswith("/**")]
    for pattern, paths in zip(patterns, bash_matches(patterns), strict=True):
        assert [path.rstrip("/") for path in expand_local(pattern, tmp_path)] == paths, pattern


def test_many_stars_do_not_backtrack(tmp_path):
    (tmp_path / ("a" * 200)).touch()
    assert expand_local("*a" * 40 + "*b", tmp_path) == []


@pytest.mark.usefixtures("file_cluster")
class TestCommands:
    @pytest.mark.parametrize(
        ("arguments", "left"),
        [
            (["/x/[^k]*.log"], ["/x/.env", "/x/keep-1.log", "/x/sub/o"]),
            (["/x/*-[[:digit:]].log"], ["/x/.env", "/x/sub/o"]),
            (["-r", "/x/*/"], ["/x/.env", "/x/keep-1.log", "/x/tmp-1.log"]),
            (["-r", "/x/**"], []),
        ],
    )
    def test_rm_deletes_only_the_matches(self, raftos, arguments, left):
        raftos("fs", "mkdir", "/x")
        store("/x/.env", "/x/keep-1.log", "/x/tmp-1.log", "/x/sub/o")
        assert raftos("fs", "rm", *arguments).exit_code == 0
        assert [path for path in listed(raftos, "tree", "/") if path != "/x/sub"] == ["/x", *left]

    @pytest.mark.parametrize(("pattern", "code"), [("/x/[^[:digti:]]", 2), ("/x//*", 2), ("/x/*/", 3)])
    def test_mistaken_pattern_deletes_nothing(self, raftos, pattern, code):
        store("/x/a", "/x/*")
        assert raftos("fs", "rm", "-r", pattern).exit_code == code
        assert listed(raftos, "ls", "/x") == ["*", "a"]

    @pytest.mark.parametrize("command", [("purge", "--yes"), ("ls", "--deleted")])
    def test_commands_for_deleted_files_reject_a_pattern(self, raftos, command):
        store("/x[1]/a")
        raftos("fs", "rm", "/x[1]/a")
        assert raftos("fs", *command, "/x*").exit_code == 2
        assert listed(raftos, "ls", "--deleted") == ["/x[1]/a"]
        assert raftos("fs", *command, "/x[1]").exit_code == 0

    def test_mv_takes_a_folder_with_its_contents_once(self, raftos):
        store("/x/a", "/x/sub/a")
        assert raftos("fs", "mv", "/x/**", "/y/").exit_code == 0
        assert listed(raftos, "tree", "/y") == ["/y/a", "/y/sub", "/y/sub/a"]

    @pytest.mark.parametrize("form", ["table", "json", "jsonl", "name"])
    @pytest.mark.parametrize(
        "command",
        [("tree", "/s"), ("tree", "/s/*"), *((verb, "/s/*/*.txt") for verb in ("ls", "stat", "du"))],
    )
    def test_listings_print_full_paths(self, raftos, command, form):
        store("/s/a/notes.txt", "/s/b/notes.txt")
        printed = raftos("fs", *command, "-o", form).stdout
        assert "/s/a/notes.txt" in printed
        assert "/s/b/notes.txt" in printed

    @pytest.mark.parametrize("argument", ["/s/*/*.txt", "/s/a/notes.txt"])
    def test_listing_piped_to_rm_spares_other_files(self, raftos, argument):
        store("/notes.txt", "/s/a/notes.txt")
        assert raftos("fs", "rm", *listed(raftos, "ls", argument)).exit_code == 0
        assert listed(raftos, "tree", "/") == ["/notes.txt"]

    @pytest.mark.slow
    def test_lists_are_whole_beyond_a_page(self, raftos):
        paths = [f"/many/{number:04}" for number in range(1_050)]
        store(*paths)
        assert len(json.loads(raftos("fs", "ls", "/many", "-o", "json").stdout)) == len(paths)
        assert listed(raftos, "ls", "/many/*") == listed(raftos, "tree", "/many") == paths
        raftos("fs", "rm", "-r", "/many")
        assert listed(raftos, "ls", "/many", "--deleted") == paths
