"""The documentation is complete and correct: it covers every interface, and its examples run."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import msgspec
import pytest

from docs import conf
from raftos.config import Config, Voter
from raftos.errors import BY_CODE
from raftos_cli.main import root
from tools import console, generate
from tools.markdown import ROOT, Block, anchors, blocks, links, pages, sections
from tools.schema import schema_script

DOCS = ROOT / "docs"


@pytest.mark.parametrize("page", generate.PAGES)
def test_generated_reference_is_up_to_date(page: str) -> None:
    """Regenerate the reference pages with `python -m tools.generate`."""
    assert (DOCS / page).read_text(encoding="utf-8") == generate.whole(page)


def test_generated_schema_is_up_to_date() -> None:
    """Regenerate it with `python -m tools.generate`."""
    assert generate.SCHEMA_FILE.read_text(encoding="utf-8") == schema_script()


@pytest.mark.parametrize("page", generate.PAGES)
def test_no_section_title_is_duplicated(page: str) -> None:
    """If a command had two sections, the older one would be out of date."""
    text = (DOCS / page).read_text(encoding="utf-8")
    titles = re.findall(r"^#{2,3} .+$", text, re.MULTILINE)
    assert [title for title in sorted(set(titles)) if titles.count(title) > 1] == []


SECTIONS = {page: sections(DOCS / page) for page in ("cli.md", "api.md")}
COMMANDS = dict(generate.commands(root))


@pytest.mark.parametrize("path", COMMANDS)
def test_every_command_and_option_is_documented(path: str) -> None:
    """docs/cli.md has a section for each command, which names each of its options."""
    section = SECTIONS["cli.md"].get(path)
    assert section is not None, f"docs/cli.md has no section `{path}`"
    options = {
        option
        for parameter in COMMANDS[path].params
        if isinstance(parameter, click.Option) and not parameter.hidden
        for option in parameter.opts
    }
    missing = [option for option in options - generate.COMMON_OPTIONS if option not in section]
    assert not missing


def test_no_command_is_documented_that_does_not_exist() -> None:
    """Every section of docs/cli.md whose title starts with `raftos` is an existing command."""
    titles = {title for title in sections(DOCS / "cli.md") if title.startswith("raftos ")}
    assert titles == set(COMMANDS)


@pytest.mark.parametrize("option", sorted(generate.COMMON_OPTIONS))
def test_every_common_option_is_documented_once(option: str) -> None:
    assert f"`{option}`" in sections(DOCS / "cli.md")["Options of every command"]


def exit_codes() -> set[int]:
    return {kind.exit_code for kind in BY_CODE.values()}


@pytest.mark.parametrize("code", sorted(exit_codes()))
def test_every_exit_code_is_documented(code: int) -> None:
    """Scripts rely on exit codes."""
    assert re.search(rf"^\| {code} \|", sections(DOCS / "cli.md")["Exit codes"], re.MULTILINE)


@pytest.mark.parametrize("code", sorted(BY_CODE))
def test_every_error_is_documented_with_its_status(code: str) -> None:
    """docs/api.md lists each stable code beside its HTTP status."""
    row = re.search(rf"^\| `{code}` \|.*$", sections(DOCS / "api.md")["Errors"], re.MULTILINE)
    assert row, f"`{code}` is missing"
    assert f"| {BY_CODE[code].http_status} |" in row[0]


@pytest.mark.parametrize("structure", [Config, Voter])
def test_every_setting_is_documented_with_its_default(structure: type[msgspec.Struct]) -> None:
    """docs/configuration.md has a row for each setting."""
    page = (DOCS / "configuration.md").read_text(encoding="utf-8")
    for setting in msgspec.structs.fields(structure):
        row = re.search(rf"^\| `{setting.name}` \|.*$", page, re.MULTILINE)
        assert row, f"`{setting.name}` is missing"
        if setting.default is not msgspec.NODEFAULT:
            assert f"`{setting.default}`" in row[0]


def test_every_environment_variable_is_documented() -> None:
    """Every public `RAFTOS_*` variable in the source appears in docs/configuration.md."""
    # The launcher, transfers and `client.dask` use these internally. Documenting one would make it a promise.
    private = {
        "RAFTOS_DASK_LEASE_MS",
        "RAFTOS_FLOW_AFTER",
        "RAFTOS_FLOW_REUSED",
        "RAFTOS_JOB_CLI",
        "RAFTOS_JOB_CONTAINER",
        "RAFTOS_JOB_GRACE_S",
        "RAFTOS_JOB_LEASE_S",
        "RAFTOS_JOB_STOP",
        "RAFTOS_JOB_TOKEN",
        "RAFTOS_JOB_UV",
        "RAFTOS_PROJECT_SITE",
        "RAFTOS_TASK_PORT_DASK",
        "RAFTOS_TASK_PORT_WORKER",
        "RAFTOS_JOB_INPUTS",
        "RAFTOS_JOB_ORDER",
        "RAFTOS_JOB_REUSES",
        "RAFTOS_TRANSFER_KEY",
        "RAFTOS_SECOND_TRANSFER_KEY",
        "RAFTOS_TRANSFER_WARNING",
        "RAFTOS_TRIGGER_WAS_REJECTED",
    }
    page = (DOCS / "configuration.md").read_text(encoding="utf-8")
    sources = [*(ROOT / "raftos").rglob("*.py"), *(ROOT / "cli").rglob("*.py")]
    used = {
        name
        for file in sources
        for name in re.findall(r'"(RAFTOS_[A-Z_]+)"', file.read_text(encoding="utf-8"))
    }
    assert used
    assert not [name for name in sorted(used - private) if f"`{name}`" not in page]


ENDPOINTS = {endpoint: kind for endpoint, kind, _ in generate.endpoints()}


@pytest.mark.parametrize("endpoint", ENDPOINTS)
def test_every_command_and_query_of_the_domains_is_documented(endpoint: str) -> None:
    """docs/api.md has a section for each endpoint, which names each of its fields."""
    section = SECTIONS["api.md"].get(endpoint)
    assert section is not None, f"docs/api.md has no section `{endpoint}`"
    fields = [field.encode_name for field in msgspec.structs.fields(ENDPOINTS[endpoint])]
    assert not [name for name in fields if f"`{name}`" not in section]


def test_every_other_endpoint_is_documented() -> None:
    """Covers the routes that api/app.py defines directly."""
    source = (ROOT / "raftos" / "api" / "app.py").read_text(encoding="utf-8")
    routes = re.findall(r'"(/[\w/]+)": \{"(GET|POST)"', source)
    assert routes
    documented = sections(DOCS / "api.md")
    assert not [route for route, method in routes if f"{method} {route}" not in documented]


@pytest.mark.parametrize("page", pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_are_not_broken(page: Path) -> None:
    broken = [target for target in links(page) if not (page.parent / target.partition("#")[0]).exists()]
    assert not broken


@cache
def anchors_of(page):
    return anchors(page)


@pytest.mark.parametrize("page", pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_links_name_existing_anchors(page):
    broken = []
    for target in links(page):
        path, _, anchor = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        if anchor and anchor not in anchors_of(file):
            broken.append(target)
    assert not broken


def test_messages_cite_existing_titles():
    """A wheel has no docs/, so a message cites a page as `'TITLE' in the manual`."""
    files = [
        file
        for name in ("raftos", "cli")
        for kind in ("py", "js")
        for file in (ROOT / name).rglob(f"*.{kind}")
    ]
    texts = [file.read_text(encoding="utf-8") for file in files]
    citing = [text for text in texts if " in the manual" in text]
    cited = {title for text in citing for title in re.findall(r"['“]([\w ]+)['”] in the manual", text)}
    titles = {page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ") for page in pages()}
    assert cited
    assert cited <= titles


def test_messages_and_deployment_files_name_existing_anchors():
    files = [file for name in ("raftos", "cli", "deploy") for file in (ROOT / name).rglob("*.*")]
    texts = [file.read_bytes() for file in files if file.is_file() and file.suffix != ".pyc"]
    named = {link.decode() for text in texts for link in re.findall(rb"docs/[\w/-]+\.md#[\w-]+", text)}
    assert named
    broken = []
    for link in sorted(named):
        path, _, anchor = link.partition("#")
        if anchor not in anchors_of(ROOT / path):
            broken.append(link)
    assert not broken


@pytest.mark.parametrize("picture", sorted((DOCS / "images").iterdir()), ids=lambda picture: picture.name)
def test_images_are_small_and_self_contained(picture: Path) -> None:
    """Images must display quickly and without network access."""
    assert picture.stat().st_size <= 200_000
    if picture.suffix == ".svg":
        drawing = picture.read_text(encoding="utf-8")
        assert not re.search(r"url\(['\"]?http|href=|@import", drawing)


def test_every_decision_is_listed() -> None:
    """docs/decisions/README.md must link to every page in its directory."""
    index = (DOCS / "decisions" / "README.md").read_text(encoding="utf-8")
    written = {file.name for file in (DOCS / "decisions").glob("*.md")} - {"README.md"}
    assert not [name for name in sorted(written) if f"({name}" not in index]


def test_every_guide_and_reference_page_is_in_the_index():
    indexed = set(links(DOCS / "README.md"))
    written = {f"{name}/{page.name}" for name in console.GUIDES for page in DOCS.glob(f"{name}/*.md")}
    assert not written - indexed


def test_every_page_is_in_the_navigation() -> None:
    """Otherwise the nightly build of the documentation site fails."""
    named = {page for pages in conf.NAVIGATION.values() for page in pages}
    written = {f"docs/{file.stem}" for file in DOCS.glob("*.md")} - {"docs/README"}
    assert written <= named


def test_continuous_integration_runs_the_test_command_of_the_readme() -> None:
    """.ci/run takes its command from the README, which must have exactly one such line."""
    lines = (ROOT / "README.md").read_text(encoding="utf-8").splitlines()
    assert len([line for line in lines if line.endswith("/tox")]) == 1


def test_console_comparison_ignores_only_numbers_and_order() -> None:
    assert console.normalize("n1  leader 4\nn2 follower 4\n") == console.normalize(
        "n1 follower 17\nn3 leader  17\n"
    )
    assert console.normalize("n1 leader") != console.normalize("n1 follower")


@pytest.fixture
def home() -> Iterator[Path]:
    """A temporary RAFTOS_HOME, whose daemons are stopped after the test."""
    with console.temporary_home() as folder:
        yield folder


@pytest.mark.nightly
@pytest.mark.timeout(180)
@pytest.mark.parametrize("page", console.pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_console_examples_match_real_output(page: Path, home: Path) -> None:
    """Each command in a page's console blocks succeeds and prints the output shown."""
    for played in console.play(page, home):
        transcript = f"{played.block}: $ {played.step.command}\n{played.output}"
        assert played.code == 0, transcript
        assert console.normalize(played.output) == console.normalize(played.step.shown), transcript


@pytest.mark.nightly
@pytest.mark.timeout(180)
def test_commands_of_the_readmes_core_table_work_on_a_new_cluster(home: Path) -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    commands = re.findall(r"^\|[^|]+\| `(raftos [^`]+)` \|", readme, re.MULTILINE)
    assert commands
    (home / "README.md").write_text(readme, encoding="utf-8")
    for command in ["raftos dev start --detach", *commands]:
        code, output = console.run(f"cd {shlex.quote(str(home))} && {command}", home)
        assert code == 0, f"$ {command}\n{output}"


@pytest.mark.nightly
@pytest.mark.timeout(180)
def test_every_python_block_of_the_user_documentation_runs(home: Path) -> None:
    """The SDK examples run against a real cluster."""
    guides = [page for name in console.GUIDES for page in DOCS.glob(f"{name}/*.md")]
    examples: list[Block] = [
        block
        for page in [ROOT / "README.md", *DOCS.glob("*.md"), *guides]
        for block in blocks(page, "python")
    ]
    assert examples
    code, output = console.run("raftos dev start --detach", home)
    assert code == 0, output
    for block in examples:
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", block.text],
            env=console.environment(home), check=False, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert done.returncode == 0, f"{block}\n{done.stderr}"
