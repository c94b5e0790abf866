"""The how-to examples and the backup bucket for tests of the Helm chart."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from tests.deploy.containers import ROOT
from tests.deploy.kubernetes import Kubernetes
from tests.deploy.manual import s3_bucket
from tools.markdown import first_block

HOWTOS = ROOT / "docs" / "howto"
NOT_RUN = {
    "resilience",
    "undo",
    "containers",
    "make-and-snakemake",
    "dask",
    "bundled-jobs",
    "replicated",
    "queue",
}
"""They need podman, a local cluster, the image's Python or the package index, or have no shell example."""
SERVE = "raftos service run {} --script web_service.py --port http --check http:/ --wait\n"
FLOW = "mkdir -p texts; echo one two > texts/a.txt; echo three > texts/b.txt; cat > flow.toml <<'END'"
DASHBOARD = """
raftos dashboard --print > url &
trap "kill $!" EXIT
retry grep -q enter= url; curl -sS --max-time 30 "$(grep -o 'http://[^#]*' url)"
"""
ATTACH = """
echo 'echo tmux-$((6 * 7))' > typed
export TERM=xterm
interrupted tmux-42 sh -c "tail -f --pid=$$ typed | script -qc 'raftos session attach $id' /dev/null"
"""
FLASK = """
END
raftos kv put config/greeting bonjour
PYTHONPATH=../libraries python -c 'import app; print(app.create_app().test_client().get("/").text)'
"""


class Example(NamedTuple):
    """How to run a page's first block. `changes` are what a reader would replace, or the manual says to."""

    printed: str
    before: str = ""
    after: str = ""
    changes: tuple[tuple[str, str], ...] = ()


EXAMPLES = {
    "apply": Example("stock", after="raftos service rm shop"),
    "chat": Example("All checks passed"),
    "chat#Follow": Example(
        "again",
        "raftos chat create general || true",
        changes=(
            (
                "raftos chat follow",
                "repeat raftos chat send general again\ninterrupted again raftos chat follow",
            ),
        ),
    ),
    "clients#Windows": Example(
        "visitor",
        "token=$(raftos token create --role user --policy unrestricted --name visitor); "
        "export RAFTOS_HOME=$HOME/visitor",
        "raftos whoami",
        (("python -m pip install .", ""), ("HOST", "127.0.0.1"), ("TOKEN", "$token")),
    ),
    "dashboard": Example("<html", changes=(("raftos dashboard", DASHBOARD),)),
    "discovery": Example(
        ".addr.raftos.",
        SERVE.format("web"),
        "raftos service rm web",
        (("dig", "dig +tcp"),),
    ),
    "etcd": Example(
        "etcdserver",
        "raftos token ca > ca.pem",
        changes=(
            ("raftos dev start --etcd --detach", "curl -sS --cacert ca.pem https://127.0.0.1:8379/version"),
            ("raftos user put", "echo a-first-password | raftos user put"),
        ),
    ),
    "files": Example("first draft"),
    "flows": Example(
        "[2,1]", FLOW, "END\nraftos flow run flow.toml --output-dir out; tr -d ' \\n' < out/report/words.json"
    ),
    "gateway": Example(
        '"greeting"',
        SERVE.format("web") + SERVE.format("api"),
        "retry curl -fs -H 'Host: shop.example.com' 127.0.0.1:8080/api\n"
        "raftos service rm web; raftos service rm api",
        (("apt install", "#"), ("raftos gateway run", "#")),
    ),
    "jobs": Example("squeezed", "mkdir -p in; echo squeezed > in/a", "zcat out/a.gz"),
    "kv": Example("blue"),
    "ledger": Example("first quarter"),
    "locks": Example("backup ends\nbackup starts"),
    "mount": Example(
        "mounted",
        "echo mounted | raftos fs put - /docs/mounted.txt",
        "trap 'fusermount3 -u ~/docs; wait' EXIT; retry cat ~/docs/mounted.txt",
        (("/docs ~/docs", "/docs ~/docs &"),),
    ),
    "discovery#Mutual": Example(
        "spiffe://",
        after="raftos service rm api",
        changes=(("raftos service call", "kubectl exec raftos-0 -- raftos service call"),),
    ),
    "discovery#Regions": Example(
        "billing",
        after="raftos service update billing --wait; raftos service rm web; raftos service rm billing",
    ),
    "s3": Example("report.pdf", "echo pdf > report.pdf; raftos fs rm -r /docs || true"),
    "secrets": Example(
        "db/password",
        "echo key > server.key",
        changes=(("raftos secret set db", "echo x | raftos secret set db"),),
    ),
    "service-examples": Example(
        '"greeting"', after="retry curl -fs -H 'Host: shop.test' 127.0.0.1:8080; raftos service rm shop"
    ),
    "services": Example("GET /", changes=(("raftos logs", "interrupted GET raftos logs"),)),
    "sessions": Example(
        "tmux-42",
        changes=(
            ("raftos session open", "id=$(raftos session open"),
            ("--idle 30m", "--idle 30m --unenforced)"),
            (
                "raftos session attach 812",
                ATTACH,
            ),
            ("812", "$id"),
        ),
    ),
    "tasks": Example("2028: 2 2 3 13 13"),
    "team": Example(
        "ann",
        after="raftos user ls; raftos user rm ann --yes",
        changes=(
            ("raftos init", "echo a-first-password | raftos user put ann --role user --policy personal"),
        ),
    ),
    "triggers": Example("report"),
    "usage": Example("CORE-H"),
    "volumes": Example("visits"),
    "kv#Watch": Example(
        "watched",
        "repeat sh -c 'raftos kv put config/watched 1; raftos kv put app.yaml 1'",
        changes=(
            ("raftos kv watch config", "interrupted watched raftos kv watch config"),
            ("raftos kv watch app", "interrupted reloaded raftos kv watch app"),
            ("systemctl reload app", "echo reloaded"),
            ("raftos events", "interrupted kv.written raftos events"),
        ),
    ),
    "python": Example("bonjour", "cat > app.py <<'END'", FLASK),
}


def script_of(page):
    stem, _, heading = page.partition("#")
    block = first_block(HOWTOS / f"{stem}.md", heading, "sh", "console", "text", "toml", "py")
    script = (
        "\n".join(re.findall(r"^\$ (.*)", block.text, re.MULTILINE))
        if block.language == "console"
        else block.text
    )
    for old, new in EXAMPLES[page].changes:
        assert old in script
        script = script.replace(old, new)
    return script


@pytest.fixture
def bucket(cluster: Kubernetes) -> Iterator[str]:
    with s3_bucket(cluster) as variables:
        yield variables
