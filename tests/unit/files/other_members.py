"""Simulates the state and the other members' disks for one group of chunks."""

from raftos.chunks.content import name_of
from raftos.state.domains import files

NAME = name_of(b"survivor")


class Others:
    """The state and the other members' disks, for a group of three copies."""

    own_id = "rejoined"

    def __init__(self, holders, having):
        self._holders, self._having = tuple(holders), having

    async def fence(self):
        return True

    async def ask(self, query, **_):
        if isinstance(query, files.Needed):
            return files.NeededChunks([files.NeededChunk(NAME, 2, True)])
        return files.AllGroups([files.GroupHolders(2, 3, self._holders, (), 1)])

    async def has(self, member, names):
        return set(names) if member in self._having else set()
