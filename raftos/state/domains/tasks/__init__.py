"""The replicated state of tasks (commands run on nodes) and of each attempt to run them."""

from raftos.state.domains.tasks.spec import *
from raftos.state.domains.tasks.types import *
