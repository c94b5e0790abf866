"""Item placeholders, checked by running the compiled commands in real shells."""

import os
import shlex
import subprocess

import pytest

from raftos.client.tasks.template import compile_command
from raftos.errors import InvalidInput

ITEMS = ["x$(echo RAN)y", "it's.txt", "R&D (1).pdf", "a  b", '`echo RAN`"\\', "/*", "a\nb", "{}", " é", "ok"]


def outputs(argv, items, **options):
    compiled = compile_command(argv, items, **options)
    return [
        subprocess.check_output(
            [word.replace("{}", item) for word in compiled],
            env={"PATH": os.defpath, "RAFTOS_TASK_INDEX": str(index)},
            text=True,
        ).removesuffix("\n")
        for index, item in enumerate(items)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("shell", [["sh", "-c"], ["env", "-i", "bash", "-euo", "pipefail", "-c"]])
@pytest.mark.parametrize(
    "script",
    [
        "printf %s {}",
        "printf %s '{}'",
        'printf %s "{}"',
        'f={}; printf %s "$f"',
        'printf %s "$(printf %s {})"',
        'f=`printf %s {}`; printf %s "$f"',
        "# it's {}\nprintf %s \\\n {}",
        "cat <<E\n{}\nE",
        ": <<'E'\nit's\nE\nprintf %s {}",
        "printf %s 2>&1 {}",
        "printf %s $(true) {}",
        "printf %s ${x:-{}}",
        "case {} in no) ;; a|{}) printf %s {};; esac",
        'for f in {}; do printf %s "$f"; done',
    ],
)
def test_items_stay_data(shell, script):
    assert outputs([*shell, script], [*ITEMS, "plain words"])[:-1] == ITEMS


@pytest.mark.parametrize(
    "script",
    ["printf %s $'{}'", 'a=({}); printf %s "$a"', "[[ a && {} ]] && cat <<< {}", "printf %.0s%s <(:) {}"],
)
def test_items_stay_data_in_bash_syntax(script):
    assert outputs(["bash", "-c", script], ITEMS) == ITEMS


@pytest.mark.parametrize(
    ("script", "items", "quote", "expected"),
    [
        ("printf '<%s>' {}", ["--lr 0.1", "it's a"], "auto", ["<--lr><0.1>", "<it's a>"]),
        ("printf '<%s>' {}", ["--lr 0.1"], "always", ["<--lr 0.1>"]),
        ("printf '<%s>' {}", [shlex.quote("it's a"), "b"], "auto", ["<it's a>", "<b>"]),
        ("echo {}", ["$(echo RAN)"], "never", ["RAN"]),
        ("{}", ["echo a | tr a b"], "auto", ["b"]),
        ("echo {}; cd / && A=1 timeout 9 {}", ["echo 'a'"], "auto", ["echo 'a'\na"]),
        ("echo $(({} * 2))", ["(1+2)"], "auto", ["6"]),
        ("echo $0 $# $1 {}", ["a;b"], "auto", ["name 1 one a;b"]),
    ],
)
def test_quote_modes(script, items, quote, expected):
    assert outputs(["sh", "-c", script, "name", "one"], items, quote=quote) == expected


@pytest.mark.parametrize("script", ["echo $(({}))", "echo \\{}", "cat <<'E'\n{}\nE"])
def test_item_that_cannot_be_protected_is_rejected(script):
    with pytest.raises(InvalidInput, match="item 2"):
        compile_command(["bash", "-c", script], ["1", "a[$(echo RAN)]\nE"])


@pytest.mark.parametrize(
    "program", [["echo", "{.} {/} {//} {/.} {#}"], ["sh", "-c", "echo {.} '{/}' {//} {/.} {#}"]]
)
def test_derived_placeholders_need_the_option(program):
    assert outputs(program, ["a"]) == ["{.} {/} {//} {/.} {#}"]
    assert outputs(program, ["d/it's.a.gz", "d.x/b", "c.x"], placeholders=True) == [
        "d/it's.a it's.a.gz d it's.a 1",
        "d.x/b b d.x b 2",
        "c c.x . c 3",
    ]


def test_item_is_appended_and_braces_can_stay_literal():
    assert outputs(["printf", "%s"], ITEMS, placeholders=True) == ITEMS
    assert outputs(["printf", "%s", "d={}@"], ITEMS, replace="@") == ["d={}" + item for item in ITEMS]


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("script", ['f={}; echo "$f"', 'echo "{}" >{}.out; cat "{}.out"', "cat <<E\n{}\nE"])
def test_plain_words_stay_data_where_the_shell_takes_one_word(shell, script, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert outputs([shell, "-c", script], ["my echo RAN", "E"]) == ["my echo RAN", "E"]


@pytest.mark.parametrize("script", ["echo $[{}]", 'echo "${a[{}]}"', "echo ${PATH:{}}", "a[{}]=1"])
def test_code_in_a_bash_subscript_is_rejected(script):
    with pytest.raises(InvalidInput):
        compile_command(["bash", "-c", script], ["a[$(echo RAN)]"])
