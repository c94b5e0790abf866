"""Tasks and their attempts."""

from raftos.state.domains.tasks.spec import *
from raftos.state.domains.tasks.types import *
