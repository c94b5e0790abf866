"""The client and the processes of one node in a cluster of `raftos.testing`."""

import psutil


def client_of(cluster, name, **options):
    return cluster.client(endpoints=[cluster.endpoints[cluster.members.index(name)]], **options)


def processes_in(folder):
    """A node's daemon, supervisor, guards and lease renewer all work in its directory."""
    found = psutil.process_iter(["cwd"], ad_value="")
    return [each for each in found if f"{each.info['cwd']}/".startswith(f"{folder}/")]
