"""Users, tokens and access policies."""

from raftos.state.domains.access.limit_types import *
from raftos.state.domains.access.policy_types import *
from raftos.state.domains.access.rotation_types import *
from raftos.state.domains.access.team_types import *
from raftos.state.domains.access.types import *
from raftos.state.domains.access.user_types import *
