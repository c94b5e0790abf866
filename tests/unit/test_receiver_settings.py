"""The settings `alarm_webhook` and `heartbeat_url`, whose URLs are secrets."""

import pytest
from msgspec.structs import replace

from raftos.config import RECEIVERS, Config, Voter, validate
from raftos.config.env import apply_overrides, variable_of
from raftos.errors import StartupError

CONFIG = Config(
    cluster="main",
    cluster_id="c",
    member_id="m",
    name="n1",
    data_dir="/data",
    secret_file="/secret",
    voters=(Voter("m", "n1", "127.0.0.1:2", "http://127.0.0.1:1"),),
    peer_address="127.0.0.1:2",
    api_address="127.0.0.1:1",
)

pytestmark = pytest.mark.parametrize("setting", RECEIVERS)


@pytest.mark.parametrize(
    "url",
    ["https://example.com/T0PSECRET?a=b", "http://ann:T0PSECRET@[::1]:80", "http://my_chat.:8065/T0PSECRET"],
)
def test_variable_sets_the_url_and_repr_hides_it(setting, url):
    config = apply_overrides(CONFIG, {variable_of(setting): url + "\n"})
    assert getattr(config, setting) == url
    assert "T0PSECRET" not in repr(config)


@pytest.mark.parametrize(
    "url",
    [
        "example.com/T0PSECRET",
        "file:///T0PSECRET",
        "https:///T0PSECRET",
        "https://example.com:T0PSECRET/",
        "https://example.com:0/T0PSECRET",
        "https://[T0PSECRET/",
        "https://a..b/T0PSECRET",
        "https://example.com/T0PSECRET two",
        "https://example.com/T0PSECRET\r\nHost:x",
        "https://example.com/T0PSECRETé",
    ],
)
def test_invalid_url_is_rejected_without_being_quoted(setting, url):
    with pytest.raises(StartupError, match=variable_of(setting)) as from_variable:
        apply_overrides(CONFIG, {variable_of(setting): url})
    assert "T0PSECRET" not in from_variable.value.message
    with pytest.raises(StartupError, match=setting) as from_file:
        validate(replace(CONFIG, **{setting: url}))
    assert "T0PSECRET" not in from_file.value.message
