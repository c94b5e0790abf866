"""The file namespace: directories, versions and chunk references."""

from raftos.state.domains.files.attribute_types import *
from raftos.state.domains.files.bucket_types import *
from raftos.state.domains.files.bundle_types import *
from raftos.state.domains.files.chunk_types import *
from raftos.state.domains.files.conditions import *
from raftos.state.domains.files.copy_types import *
from raftos.state.domains.files.multipart_types import *
from raftos.state.domains.files.origin_types import *
from raftos.state.domains.files.purge_types import *
from raftos.state.domains.files.restore_types import *
from raftos.state.domains.files.spec import *
from raftos.state.domains.files.types import *
