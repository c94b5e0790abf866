"""What a domain must declare. An omission would show only in an upgrade, a watch or a full cluster."""

import inspect
import sys
from pathlib import Path

import pytest

from raftos.state import domains
from raftos.state.command import Event
from raftos.state.domains.table import DOMAINS

each_domain = pytest.mark.parametrize("domain", DOMAINS, ids=lambda domain: domain.name)
FROZEN_SCHEMAS = {"access", "agents", "audit", "chat", "etcd", "files", "kv", "members", "tasks"}
WITHOUT_STORAGE_QUOTA = {
    "access", "agents", "audit", "authority", "cluster", "members", "quota", "sessions", "transfers", "usage",
    "volumes",
}  # fmt: skip


@each_domain
def test_new_tables_come_from_a_migration(domain):
    assert bool(domain.schema) == (domain.name in FROZEN_SCHEMAS)


@each_domain
def test_nothing_is_used_below_the_level_of_its_domain(domain):
    assert [each for each in domain.commands if each.since < domain.since] == [], "set `since`"
    assert [each for each in domain.queries if each.min_level < domain.since] == [], "set `min_level`"
    assert [name for name, each in domain.tallies.items() if each.since < domain.since] == [], "set `since`"


@each_domain
def test_every_event_can_be_watched(domain):
    package = f"{domains.__name__}.{domain.name}."
    modules = [module for name, module in sys.modules.items() if name.startswith(package)]
    classes = {kind for module in modules for _, kind in inspect.getmembers(module, inspect.isclass)}
    own = {kind for kind in classes if issubclass(kind, Event) and kind.__module__.startswith(package)}
    assert own - {kind for each in DOMAINS for kind in each.events} == set(), "list them in `events`"


@each_domain
def test_stored_data_counts_toward_the_quota(domain):
    is_counted = bool(domain.grows and domain.kept_bytes)
    assert is_counted == (domain.name not in WITHOUT_STORAGE_QUOTA), "set `grows` and `kept_bytes`"


def test_every_package_is_listed():
    packages = {file.parent.name for file in Path(domains.__file__).parent.glob("*/domain.py")}
    assert packages == {each.name for each in DOMAINS}
