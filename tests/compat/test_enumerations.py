"""A strict client cannot decode a new value in an event. `test_records.py` compares those of responses."""

import json

import pytest

from tests.compat import enumerations
from tests.compat.releases import PREVIOUS, build

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_events_gain_no_enumerated_value(commit, tmp_path):
    printed = build(commit, tmp_path).run("python", enumerations.__file__, home=tmp_path).stdout
    current = enumerations.of_events()
    gained = {field: {*current[field]} - {*values} for field, values in json.loads(printed).items()}
    assert {field: values for field, values in gained.items() if values} == {}
