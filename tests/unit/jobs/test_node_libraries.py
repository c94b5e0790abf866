"""A Poetry project imports from its node what its lock does not have."""

import pytest

from raftos.launcher.node_libraries import NodeLibraries


@pytest.mark.parametrize(
    ("name", "warns"), [("library", True), ("sitecustomize", False), ("usercustomize", False)]
)
def test_only_imports_of_the_job_cause_a_warning(tmp_path, capsys, name, warns):
    file = tmp_path / f"{name}.py"
    file.touch()
    assert NodeLibraries([str(tmp_path)]).find_spec(name).origin == str(file)
    assert ("not in poetry.lock" in capsys.readouterr().err) == warns
