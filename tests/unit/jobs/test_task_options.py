import inspect

import pytest

from raftos.client.jobs import AsyncJobs
from raftos.client.jobs.options import RunOptions
from raftos.client.options.spec import build_spec
from raftos.client.options.table import JOB_OPTIONS, OPTIONS, options_of
from raftos.client.services.definition import ServiceOptions, with_options
from raftos.client.sessions import AsyncSessions
from raftos.client.tasks import AsyncTasks
from raftos.client.triggers import TriggerOptions
from raftos.errors import InvalidInput
from raftos.state.domains.services.types import PutService
from raftos.state.domains.tasks import Spec

DECLARED = {
    "task": inspect.signature(AsyncTasks.submit).parameters,
    "flow": inspect.signature(AsyncTasks.submit).parameters,
    "session": inspect.signature(AsyncSessions.open).parameters,
    "service": ServiceOptions.__annotations__,
    "trigger": TriggerOptions.__annotations__,
}


@pytest.mark.parametrize("kind", DECLARED)
def test_sdk_declares_every_option(kind):
    assert {option.argument.partition(".")[0] for option in options_of(kind)} <= DECLARED[kind].keys()


def test_jobs_declare_the_options_that_they_pass_on():
    passed = {*DECLARED["task"], *inspect.signature(AsyncJobs.submit).parameters}
    passed |= {each.argument for each in JOB_OPTIONS}
    assert RunOptions.__annotations__.keys() == passed - {
        "self",
        "argv",
        "cwd",
        "job",
        "script",
        "args",
        "options",
    }


def test_every_spec_field_has_an_option():
    assert {option.field for option in OPTIONS} - {None} == {*Spec.__struct_fields__} - {
        "argv",
        "job",
        "keep_logs",  # Jobs, services, triggers and steps have it in their manifest.
        "large_output",
        "launcher_token",
    }


def test_build_spec_merges_mappings_and_converts_units():
    base = Spec(("true",), needs={"cpu": 1, "gpu": 1}, image="redis")
    arguments = {"needs": {"cpu": 2}, "time_limit_s": 1.5, "image": None, "secrets": ["db/key"]}
    assert build_spec("task", base, arguments) == Spec(
        ("true",), needs={"cpu": 2, "gpu": 1}, image="redis", time_limit_ms=1500, secrets={"DB_KEY": "db/key"}
    )


def test_only_a_service_has_fixed_ports():
    with pytest.raises(InvalidInput, match="only a service"):
        build_spec("task", Spec(("true",)), {"ports": ["http=80"]})
    assert build_spec("task", Spec(()), {"ports": ["http=80"], "image": "nginx"}).ports == ("http=80",)
    service = with_options(PutService("web", Spec(())), ["true"], {"ports": ["http=80"]})
    assert service.spec.ports == ("http",)
    assert service.fixed_ports == {"http": 80}


def test_lost_after_needs_a_singleton():
    base = PutService("web", Spec(()))
    with pytest.raises(InvalidInput, match="--lost-after needs --singleton"):
        with_options(base, ["true"], {"lost_after_s": 5})
    assert with_options(base, ["true"], {"lost_after_s": 5, "singleton": True}).spec.lost_after_ms == 5000
