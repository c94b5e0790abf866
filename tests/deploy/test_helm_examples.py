"""The examples that `test_helm.py` runs in Kubernetes still match the how-tos."""

import pytest

from tests.deploy.containers import ROOT
from tests.deploy.helm_scenarios import EXAMPLES, HOWTOS, NOT_RUN, script_of


def test_every_howto_is_run_or_listed() -> None:
    assert {page.stem for page in HOWTOS.glob("*.md")} == {
        each.partition("#")[0] for each in EXAMPLES
    } | NOT_RUN
    assert "(../howto/containers.md) | not available" in (ROOT / "docs/reference/kubernetes.md").read_text()


@pytest.mark.parametrize("page", EXAMPLES)
def test_changes_apply_to_the_example(page):
    assert script_of(page)
