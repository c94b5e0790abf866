"""Runs `raftos gateway` and other programs beside a test cluster, on loopback."""

import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from collections import Counter
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from raftos_cli.gateway.runtime import RuntimeApi
from tests.ports import free_port
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

RAFTOS = Path(sys.executable).with_name("raftos")


def needs(*programs):
    missing = [name for name in programs if not shutil.which(name)]
    return pytest.mark.skipif(bool(missing) and "CI" not in os.environ, reason=f"needs {missing}")


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def server(port, *command, env=None):
    with subprocess.Popen(command, env=env) as process:
        try:
            wait_until(f"{command[0]} listens", lambda: process.poll() is not None or is_listening(port), 60)
            assert process.poll() is None
            yield process
        finally:
            process.terminate()


def environment(cluster, **more):
    with cluster.environment():
        return {**os.environ, "PATH": f"{RAFTOS.parent}:{os.environ['PATH']}", **more}


@contextmanager
def gateway(cluster, *options, **variables):
    """Yields its port."""
    port = free_port()
    command = (RAFTOS, "gateway", "run", "--listen", f"127.0.0.1:{port}", *options)
    with server(port, *command, env=environment(cluster, **variables)) as process:
        yield port
    assert process.returncode == 0
    assert not is_listening(port)


def runtime_command(folder, command):
    """The response of the HAProxy whose gateway has `--dir folder`."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        return RuntimeApi(f"/proc/self/fd/{descriptor}/stats.sock", []).send(command)
    finally:
        os.close(descriptor)


def worker_pid(folder):
    """It changes with each reload."""
    return int(re.search(r"^Pid: (\d+)", runtime_command(folder, "show info"), re.MULTILINE)[1])


def self_signed(name):
    """A key and its certificate, as PEM."""
    command = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN={name} -keyout -"
    return subprocess.check_output(command.split(), text=True, stderr=subprocess.DEVNULL)


def served_certificate(port, name):
    """As PEM, without verification."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection(("127.0.0.1", port), timeout=30) as plain,
        context.wrap_socket(plain, server_hostname=name) as connection,
    ):
        return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True))


def fetch(port, path="/", host="web.test", body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("POST" if body else "GET", path, body, {"Host": host})
        response = connection.getresponse()
        return response.status, response.read().decode()


@contextmanager
def no_failed_request(port):
    """Sends requests on a persistent connection and on new ones."""
    outcomes, done = Counter(), threading.Event()

    def send():
        with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            while not done.wait(0.02):
                try:
                    connection.request("GET", "/", headers={"Host": "web.test"})
                    response = connection.getresponse()
                    response.read()
                    outcomes.update([response.status, fetch(port)[0]])
                except (OSError, HTTPException) as error:
                    outcomes[repr(error)] += 1

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert outcomes.keys() == {200}, outcomes


def run_example(cluster, word, folder=ROOT / "docs/examples", **variables):
    """Runs the block of the manual's service examples that contains `word`, and returns its last line."""
    [text] = [
        each.text for each in blocks(ROOT / "docs/howto/service-examples.md", "sh") if word in each.text
    ]
    env = environment(cluster, **variables)
    return subprocess.check_output(
        ["sh", "-ec", text], cwd=folder, env=env, text=True, timeout=280
    ).splitlines()[-1]
