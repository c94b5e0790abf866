"""Every job option is spelled and works alike wherever a script runs."""

from pathlib import Path

import pytest

from raftos.client.flows.definition import plan_flow
from raftos.client.jobs.package import Package
from raftos.client.options.spec import ScriptOptions
from raftos.client.options.table import JOB_OPTIONS
from raftos.errors import InvalidInput
from raftos.state.domains.tasks import defined_command
from raftos.state.domains.tasks.spec import Spec
from tests.trees import write

pytestmark = pytest.mark.usefixtures("project")
FOLDER = "/.jobs/a/staged"


def test_sdk_has_the_options_of_the_table():
    assert set(ScriptOptions.__annotations__) == {each.argument for each in JOB_OPTIONS}


def test_step_takes_the_options_as_keys():
    write({"flow.toml": '[steps.a]\ncommand = "true"\nauto-checkpoint = true\ncheckpoint-interval = "2m"'})
    [step] = plan_flow(Path("flow.toml"), FOLDER).manifest.steps
    assert step.arguments["env"] == {
        "RAFTOS_AUTO_CHECKPOINT": "true",
        "RAFTOS_CHECKPOINT_INTERVAL_S": "120.0",
    }


@pytest.mark.parametrize(
    ("options", "base", "cause"),
    [
        ({}, Spec((), env={"RAFTOS_CRASH_SAFE": "true"}), "auto-checkpoint"),
        ({}, Spec((), env={"RAFTOS_RESUME_OUTPUTS": "true"}), "raftos-checkpoint"),
        ({"auto_checkpoint": True}, Spec((), image="debian"), "container"),
        ({"auto_checkpoint": "false"}, Spec(()), "True or False"),
        ({"checkpoint_interval_s": 0}, Spec(()), "above 0"),
    ],
)
def test_option_that_cannot_work_is_rejected(options, base, cause):
    with pytest.raises(InvalidInput, match=cause):
        Package.with_options(None, ["true"], options).spec(FOLDER, base)


def test_spec_names_its_job():
    spec = Package(None, ["echo", "a"]).spec(FOLDER, Spec(()))
    assert spec.job.root == "/.jobs/a"
    assert defined_command(spec.job, spec.argv) == ("echo", "a")
