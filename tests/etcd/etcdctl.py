"""Runs etcdctl against a test cluster."""

import json
import subprocess
from contextlib import contextmanager


class Etcdctl:
    def __init__(self, members, folder=None):
        self.command = ["etcdctl", "--command-timeout=30s", "--dial-timeout=30s", f"--endpoints={members}"]
        if folder:
            files = {"cacert": "ca", "cert": "cert", "key": "key"}
            self.command += [f"--{flag}={folder}/{name}.pem" for flag, name in files.items()]

    def tried(self, *arguments, stdin=""):
        return subprocess.run(
            [*self.command, *arguments], input=stdin, capture_output=True, text=True, check=False, timeout=120
        )

    def __call__(self, *arguments, stdin=""):
        done = self.tried(*arguments, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def json(self, *arguments):
        return json.loads(self(*arguments, "-w", "json"))

    def error(self, *arguments):
        done = self.tried(*arguments)
        assert done.returncode != 0, done.stdout
        return done.stderr.splitlines()[-1]

    @contextmanager
    def running(self, *arguments):
        with subprocess.Popen([*self.command, *arguments], stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()


def lines(process, count):
    return [process.stdout.readline().strip() for _ in range(count)]
