"""The file system behind `raftos fs mount`. It runs on one event loop; see docs/decisions/files.md.

| module          | job                                                          |
|-----------------|--------------------------------------------------------------|
| `kernel.py`     | the FUSE protocol                                            |
| `filesystem.py` | the operations that the kernel calls                         |
| `nodes.py`      | the inodes that the kernel knows                             |
| `open_file.py`  | one open version of a file: reads, writes and commits        |
| `locks.py`      | `flock` and `fcntl` locks                                    |
| `buffers.py`    | local copies of the files being written, and their recovery  |
| `metadata.py`   | the cache of folder listings                                 |
| `blocks.py`     | the caches of file contents, with read-ahead                 |
| `layout.py`     | the chunks of a changed file                                 |
| `store.py`      | requests to the cluster                                      |
| `path_store.py` | the same for a cluster without inodes                        |
"""
