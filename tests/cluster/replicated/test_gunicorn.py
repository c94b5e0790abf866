"""Buyers compete for seats at four preloaded gunicorn workers."""

import http.client
import itertools
import json
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

import psutil
import pytest

from raftos.errors import Conflict
from raftos.testing import Cluster
from tests.cluster.replicated.classes import SeatsV1, SeatsV2
from tests.cluster.replicated.faults import LIMIT_S, inject_faults, running_module, stop
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

WORKERS = 4
BUYERS = 6
BIDS_PER_SEAT = 3
NAME_BYTES = 1000
"""Long names cause snapshots after few bookings."""


class Booking(NamedTuple):
    seat: str
    name: str
    outcome: str
    worker: int | None = None


class Site:
    """Servers of any version that share one listening socket, and their buyers."""

    def __init__(self, stack, libraries):
        self.bookings = []
        self.servers = []
        self._stack = stack
        self._libraries = libraries
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._numbers = itertools.count()
        self._buyers = []

    def start_server(self, version):
        descriptor = self._listener.fileno()
        server = running_module(
            "gunicorn", "--preload", f"--workers={WORKERS}", f"--bind=fd://{descriptor}",
            f"--timeout={LIMIT_S}", f"tests.cluster.replicated.box_office:create_app({version})",
            pass_fds=[descriptor], env=os.environ | {"PYTHONPATH": str(self._libraries)},
        )  # fmt: skip
        self.servers.append(self._stack.enter_context(server))

    def book(self, seat, name):
        with closing(
            http.client.HTTPConnection(*self._listener.getsockname(), timeout=LIMIT_S)
        ) as connection:
            try:
                connection.request("POST", f"/{seat}", name)
                response = connection.getresponse()
                body = response.read()
            except (ConnectionError, http.client.IncompleteRead):
                return Booking(seat, name, "unknown")
        assert response.status == 200
        return Booking(seat, name, **json.loads(body))

    @contextmanager
    def buying(self):
        stopping = threading.Event()

        def buy():
            while not stopping.wait(0.02):
                number = next(self._numbers)
                self.bookings.append(self.book(str(number // BIDS_PER_SEAT), str(number).ljust(NAME_BYTES)))

        with ThreadPoolExecutor(BUYERS) as pool:
            self._buyers = [pool.submit(buy) for _ in range(BUYERS)]
            try:
                yield
            finally:
                stopping.set()
        for buyer in self._buyers:
            buyer.result()

    def make_progress(self):
        start = len(self.bookings)

        def has_every_worker_sold():
            assert not [buyer.exception() for buyer in self._buyers if buyer.done()]
            sellers = [each.worker for each in self.bookings[start:] if each.outcome == "sold"]
            # A worker's first response may be from before the fault.
            active = [worker for worker in self._workers() if sellers.count(worker.pid) >= 2]
            return len(sellers) >= 30 and len(active) == WORKERS * len(self.servers)

        wait_until("every worker sells seats", has_every_worker_sold, LIMIT_S, 0.3)

    def _workers(self):
        return [worker for server in self.servers for worker in psutil.Process(server.pid).children()]

    def kill_workers(self):
        """Their successors inherit the replica that the master loaded at its start."""
        for worker in self._workers()[1:]:
            worker.kill()

    def deploy_version_2(self):
        self.start_server(2)
        self.make_progress()
        stop(self.servers.pop(0))


def test_no_seat_is_sold_twice_through_faults_and_a_deploy(libraries):
    with Cluster() as cluster, ExitStack() as stack:
        replicated = cluster.client(timeout_s=LIMIT_S).replicated
        site = Site(stack, libraries)
        site.start_server(1)
        with site.buying():
            inject_faults(cluster, site)
            assert replicated.list()[0].snapshot > 0
            old_seats = replicated.open("seats", SeatsV1)
            seats = replicated.open("seats", SeatsV2)
            replicated.upgrade(seats)
            site.make_progress()
            site.kill_workers()
            site.make_progress()
        with pytest.raises(Conflict):
            old_seats.book("late", "ada")
        owners = seats.owners()
        assert seats.count() == len(owners)

    assert owners.items() <= {(each.seat, each.name) for each in site.bookings}
    assert any(each.outcome == "taken" for each in site.bookings)
    for booking in site.bookings:
        if booking.outcome == "sold":
            assert owners[booking.seat] == booking.name
        elif booking.outcome == "taken":
            assert owners[booking.seat] != booking.name
        elif booking.outcome == "not applied":
            assert owners.get(booking.seat) != booking.name


def test_upgrade_needs_no_old_process(libraries):
    with Cluster(1) as cluster, ExitStack() as stack:
        replicated = cluster.client(timeout_s=LIMIT_S).replicated
        site = Site(stack, libraries)
        site.start_server(1)
        for seat in ("1A", "1B"):
            assert site.book(seat, "ada").outcome == "sold"
        os.killpg(site.servers.pop().pid, signal.SIGKILL)
        assert replicated.list()[0].snapshot == 0  # So the new class has to replay the old commands.

        seats = replicated.open("seats", SeatsV2)
        assert replicated.upgrade(seats).version == 2
        site.start_server(2)
        assert site.book("1A", "bob").outcome == "taken"
        assert site.book("1C", "bob").outcome == "sold"
        assert seats.count() == 3
