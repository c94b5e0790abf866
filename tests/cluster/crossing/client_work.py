"""The table's work that runs on a user's machine.

Without a quorum, a single call may fail, and a lock may be lost. What was acknowledged must always stay.
"""

import errno
import hashlib
import json
import os
import random
import subprocess
from contextlib import closing, suppress

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as S3ConnectionError

from raftos.errors import Unavailable
from raftos.state.domains.kv import TxnPut
from tests.cluster.crossing.work import Work, exit_of
from tests.waiting import wait_until

LOCK_LOST = 125
MIB = 1 << 20


def only_in_outage(event, allowed):
    return [allowed] if event.loses_quorum else []


def upload_options(event):
    """A chunk that has lost its write quorum waits for new replicas, within the guarantees' bound."""
    return "--timeout 25" if event.loses_two_replicas else ""


class LockHolder(Work):
    """A second client waits for the same lock."""

    def start(self):
        self.tokens = self.write("tokens", "")
        report = f"echo $RAFTOS_LOCK_TOKEN | tee -a {self.tokens} >>{self.ticks}"
        self.write("hold.sh", f"until {report}; [ -e {self.gate} ]; do sleep 1; done")
        self.commands = [self.spawn(f"lock acquire ann/{self.name} -- sh hold.sh") for _ in range(2)]

    def progress(self):
        has_waiter = any("waiting: lock" in each.errors.read_text() for each in self.commands)
        return has_waiter and super().progress()

    def check(self):
        for command in self.commands:
            exit_of(command, *only_in_outage(self.event, LOCK_LOST))
        assert 0 in {each.returncode for each in self.commands}, "the waiting client gave up"
        tokens = [int(each) for each in self.tokens.read_text().split()]
        assert tokens == sorted(tokens), "two commands ran under the lock"
        assert len(set(tokens)) == 2


class Mirror(Work):
    """Each transaction writes one value to all keys, so a mirror must never show two values."""

    def start(self):
        self.prefix = f"ann/{self.name}/"
        self.seen = []
        self.mirror = self.client.kv.mirror(self.prefix, on_change=self._look)
        self.callback(self.mirror.close)
        self.repeat(self._write, 0.2)

    def _look(self, *_):
        self.seen.append(set(self.mirror.copy().values()))

    def _write(self, number):
        with suppress(*only_in_outage(self.event, Unavailable)):
            self.client.kv.txn(writes=[TxnPut(self.prefix + key, b"%4000d" % number) for key in "abcde"])

    def progress(self):
        return len(self.seen)

    def check(self):
        stored = {each.key: each.value for each in self.client.kv.list(self.prefix)}
        wait_until("the mirror is current", lambda: self.mirror.copy() == stored)
        assert {len(values) for values in self.seen} == {1}


class ChatFollower(Work):
    def start(self):
        self.since = self.client.chat.send("lab", self.name).sequence
        self.command = self.spawn(f"chat follow lab --since {self.since} -o json")
        self.sent = {}
        self.repeat(self._send, 0.5)

    def _send(self, number):
        with suppress(*only_in_outage(self.event, Unavailable)):
            self.sent[self.client.chat.send("lab", str(number)).sequence] = str(number)

    def progress(self):
        return self.command.output.read_text().count("\n")

    def check(self):
        assert self.command.poll() is None, self.command.errors.read_text()
        wait_until("all messages are printed", lambda: self.since + self.progress() >= max(self.sent))
        printed = [json.loads(line) for line in self.command.output.read_text().splitlines()]
        assert [each["sequence"] - self.since for each in printed] == list(range(1, len(printed) + 1))
        assert self.sent.items() <= {(each["sequence"], each["text"]) for each in printed}
        assert len({each["text"] for each in printed}) == len(printed)


class Upload(Work):
    """One file from a slow pipe, which lasts as long as the event."""

    def start(self):
        self.path = f"/home/ann/{self.name}"
        self.digest = hashlib.sha256()
        self.command = self.spawn(f"fs put - {self.path} {upload_options(self.event)}", stdin=subprocess.PIPE)
        self.repeat(self._feed, 0.5)

    def _feed(self, _):
        with suppress(BrokenPipeError):
            block = os.urandom(MIB // 2)
            self.digest.update(block[: self.command.stdin.write(block)])
            return True
        return False

    def check(self):
        self.command.stdin.close()
        exit_of(self.command, *only_in_outage(self.event, Unavailable.exit_code))
        if self.command.returncode == 0:
            assert hashlib.sha256(self.client.files.cat(self.path)).digest() == self.digest.digest()
            self.client.files.rm(self.path)
            self.site.admin(f"fs purge {self.path} --yes")  # Later rows need not back it up.
        else:
            assert not self.client.files.version(self.path)


class FileWriter(Work):
    """Writes files of many sizes with `store`, which returns whether one was acknowledged."""

    def write_files(self):
        self.stored = {}
        self.repeat(self._write, 1)

    def _write(self, number):
        content = os.urandom(random.Random(number).choice([0, 100, 5_000, 100_000]))
        if is_stored := self.store(str(number), content):
            self.stored[str(number)] = content
        return is_stored

    def check(self):
        for name, content in self.stored.items():
            assert self.client.files.cat(f"/home/ann/{self.name}/{name}") == content, name


class Mount(FileWriter):
    def start(self):
        self.directory = self.folder / "mounted"
        self.directory.mkdir()
        self.client.files.mkdir(f"/home/ann/{self.name}")
        self.command = self.spawn(
            f"fs mount /home/ann/{self.name} {self.directory} {upload_options(self.event)}"
        )
        wait_until("it is mounted", lambda: "Mounted" in self.command.errors.read_text(), 90)
        self.write_files()

    def store(self, name, content):
        try:
            (self.directory / name).write_bytes(content)
        except OSError as error:
            assert error.errno in only_in_outage(self.event, errno.EIO), self.command.errors.read_text()  # noqa: PT017
            return False
        return True

    def check(self):
        super().check()
        assert {name: (self.directory / name).read_bytes() for name in self.stored} == self.stored
        self.command.terminate()
        exit_of(self.command)


class S3Client(FileWriter):
    """boto3 does not fail over, so each request tries the members in turn, as a load balancer would."""

    def start(self):
        self.connect()
        self.parts = [os.urandom(5 * MIB), b"the last part"]
        self.upload = {"Key": f"ann/{self.name}/parts"}
        self.upload["UploadId"] = self._call("create_multipart_upload", **self.upload)["UploadId"]
        self.first_part = self._send_part(1)
        self.write_files()

    def connect(self):
        keys = self.client.access.s3_keys()
        session = boto3.Session(keys.access_key, keys.secret_key, region_name="us-east-1")
        options = {
            "verify": str(self.write("authority.pem", self.client.access.authority())),
            "config": Config(retries={"total_max_attempts": 2}, read_timeout=20, proxies={}),
        }
        self.members = [
            self.enter_context(closing(session.client("s3", endpoint_url=endpoint, **options)))
            for endpoint in self.site.dev.endpoints
        ]

    def _call(self, method, **arguments):
        failures = []
        for member in self.members * 2:
            try:
                return getattr(member, method)(Bucket="home", **arguments)
            except (S3ConnectionError, HTTPClientError) as error:
                failures.append(error)
            except ClientError as error:
                if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
                    raise
                failures.append(error)
        assert self.event.loses_quorum, failures
        return None

    def _send_part(self, number):
        sent = self._call("upload_part", PartNumber=number, Body=self.parts[number - 1], **self.upload)
        return {"PartNumber": number, "ETag": sent["ETag"]}

    def store(self, name, content):
        return self._call("put_object", Key=f"ann/{self.name}/{name}", Body=content)

    def check(self):
        parts = {"Parts": [self.first_part, self._send_part(2)]}
        self._call("complete_multipart_upload", MultipartUpload=parts, **self.upload)
        self.stored["parts"] = b"".join(self.parts)
        super().check()


class Backup(Work):
    """Only an admin may make backups."""

    def start(self):
        self.target = self.folder / "target"
        self.content = os.urandom(MIB)
        self.client.files.put(f"/home/ann/{self.name}", self.content)
        self.complete_ids = set()
        self.has_incomplete = False
        self.repeat(self._create, 2)

    def _create(self, _):
        done = self.site.run("admin", f"backup create {self.target} --new-target", check=False)
        # Three members of five are a quorum, but the other two may have the only replicas of recent writes.
        may_be_incomplete = self.event.loses_quorum and self.site.size > 3
        if done.returncode == 0:
            self.complete_ids.add(done.stdout.strip())
        elif may_be_incomplete and "is incomplete" in done.stderr:
            assert done.returncode == 1, done.stderr
            self.has_incomplete = True
        else:
            assert done.returncode in only_in_outage(self.event, Unavailable.exit_code), done.stderr
        return done.returncode == 0

    def check(self):
        verified = self.site.run("admin", f"backup verify {self.target} -o json", check=False)
        assert verified.returncode == 0 or self.has_incomplete, verified.stderr
        assert self.complete_ids <= set(json.loads(verified.stdout)["restorable"])
        self.site.admin(f"backup get {self.target} /home/ann/{self.name} {self.folder}/copy")
        assert (self.folder / "copy").read_bytes() == self.content


CLIENT_WORK = (LockHolder, Mirror, ChatFollower, Upload, Mount, S3Client, Backup)
