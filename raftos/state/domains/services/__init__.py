"""Services: tasks that are kept running. The package exports the types that clients use."""

from raftos.state.domains.services.settings import *
from raftos.state.domains.services.types import *
