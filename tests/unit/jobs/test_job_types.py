"""The typed field `job` of a spec: what a member accepts, and what users are shown."""

import hashlib

import pytest
from msgspec.structs import replace

from raftos.client.flows.drivers import EMPTY_JOB
from raftos.errors import InvalidInput
from raftos.levels import JOB_TYPES_SINCE
from raftos.state.domains.services import PutService
from raftos.state.domains.tasks import Job, Spec, Submit, agent_level, job_of, with_launcher
from raftos.state.domains.tasks.job_commands import EMPTY_MANIFEST_SHA256, encode

RUN = "0123456789abcdef"
MANIFEST = f"/.jobs/ann/staged/{'0' * 64}"
DRIVER = Job(f"/.jobs/ann/staged/{EMPTY_MANIFEST_SHA256}", "flow_driver", run=RUN)
SCRIPT = encode(Job(MANIFEST), ("./a.sh",))


def test_drivers_manifest_is_the_empty_one():
    assert hashlib.sha256(EMPTY_JOB).hexdigest() == EMPTY_MANIFEST_SHA256


@pytest.mark.parametrize(
    ("job", "program"),
    [
        (Job(MANIFEST), ("./a.sh", "1")),
        (DRIVER, ()),
        (replace(DRIVER, retried=()), ()),
        (replace(DRIVER, retried=("7", "9")), ()),
        (Job(MANIFEST, "trigger_driver"), ()),
    ],
)
def test_member_completes_the_command_and_lower_levels_decode_the_same_job(job, program):
    stored = with_launcher(Spec(program, job=job), JOB_TYPES_SINCE)
    Submit(stored).validate()
    assert agent_level(stored) < JOB_TYPES_SINCE
    older = with_launcher(Spec(program, job=job), JOB_TYPES_SINCE - 1)
    assert older == replace(stored, job=None)
    assert job_of(older) == job


@pytest.mark.parametrize(
    "spec",
    [
        Spec(("sh", "-c", "id"), job=DRIVER),
        Spec(encode(DRIVER, ("./a.sh",)), job=DRIVER),
        Spec((), job=replace(DRIVER, manifest=MANIFEST)),
        Spec((), job=replace(DRIVER, run="$(id)")),
        Spec((), job=replace(DRIVER, retried=("1; id",))),
        Spec(encode(replace(DRIVER, run=RUN[::-1])), job=DRIVER),
        Spec(encode(DRIVER), job=Job(DRIVER.manifest)),
        Spec(SCRIPT, job=Job(MANIFEST, "trigger_driver")),
        Spec(SCRIPT, job=Job(MANIFEST.replace("ann", "bob"))),
        Spec(SCRIPT, job=Job(MANIFEST, command=("harmless",))),
        Spec(SCRIPT, job=Job(MANIFEST, "step", run=RUN, step="a")),
        Spec(("true",), job=Job("/etc/passwd")),
    ],
)
def test_role_that_the_command_contradicts_is_rejected(spec):
    with pytest.raises(InvalidInput):
        Submit(with_launcher(spec, JOB_TYPES_SINCE)).validate()


@pytest.mark.parametrize(
    "job", [DRIVER, Job(MANIFEST, "trigger_driver"), Job(MANIFEST, "step", run=RUN, step="a")]
)
def test_service_cannot_claim_a_role(job):
    """Its `before` command would run with the role, and with other code than a driver's."""
    spec = Spec(SCRIPT if job.role == "step" else encode(job), job=job)
    with pytest.raises(InvalidInput, match=r"job\.role"):
        PutService("web", spec, before="id").validate()


@pytest.mark.parametrize(
    ("run", "key"), [(RUN, f"{RUN}/a/"), (RUN[:1], f"flow/{RUN * 4}/a/0"), (RUN, f"flow/{RUN * 4}/b/0")]
)
def test_step_needs_the_whole_key_of_its_run(run, key):
    with pytest.raises(InvalidInput, match="key"):
        Submit(Spec(SCRIPT, job=Job(MANIFEST, "step", run=run, step="a")), key=key).validate()
