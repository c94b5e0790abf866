"""New fields must not change the bytes of values that omit them: members of two versions compare those."""

import msgspec

from raftos.state.command import encode_request
from raftos.state.domains import tasks
from raftos.state.domains.services import records as services
from raftos.state.domains.triggers import records as triggers

SPEC = tasks.Spec(("true",))
RELEASED_SPEC = b"\x81\xa4argv\x91\xa4true"


def subclasses(kind):
    for each in kind.__subclasses__():
        yield each
        yield from subclasses(each)


def test_spec_is_stored_and_proposed_as_released():
    assert triggers.encode(SPEC) == RELEASED_SPEC
    assert RELEASED_SPEC in services.encode(services.Template(SPEC))
    assert RELEASED_SPEC in encode_request(bytes(16), tasks.Submit(SPEC))


def test_every_struct_with_a_long_header_is_known():
    """Before adding a name here, make sure that `encode_compact` stores and proposes the struct."""
    long = {
        kind.__name__
        for kind in subclasses(msgspec.Struct)
        if kind.__module__.startswith("raftos.state.")
        and len(fields := msgspec.structs.fields(kind)) + bool(kind.__struct_config__.tag) > 15
        and (kind.__struct_config__.omit_defaults or any(each.default is msgspec.UNSET for each in fields))
    }
    only_in_query_responses = {"Task", "TaskDetail"}
    assert long - only_in_query_responses == {
        "Spec",
        "PutService",
        "ServiceRecord",
        "StoredSubmission",
        "TriggerRecord",
    }
