"""The file system behind `raftos fs mount`, without its FUSE binding.

| module          | job                                                              |
|-----------------|------------------------------------------------------------------|
| `store.py`      | blocking requests to the cluster                                 |
| `metadata.py`   | the cache of folder listings                                     |
| `blocks.py`     | the cache of file contents, with read-ahead                      |
| `buffers.py`    | local copies of the files being written, and their recovery      |
| `open_file.py`  | one open version of a file: reads, writes and commits            |
| `inodes.py`     | the table of open files                                          |
| `filesystem.py` | the operations that the kernel calls                             |

docs/decisions/mount.md explains how each version gets its own inode.
"""
