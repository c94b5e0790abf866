"""Triggers: tasks that start on a schedule, an event or an alarm. Exports the types that clients use."""

from raftos.state.domains.triggers.types import *
