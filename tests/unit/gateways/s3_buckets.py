"""A new bucket for each test on a registered member, and requests for its objects."""

import time

import pytest
import urllib3

from raftos.client import Client
from tests.unit.api.harness import TOKEN
from tests.unit.gateways.s3_harness import Served


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    found = Served(tmp_path_factory.mktemp("member"))
    found.run(found.api.member.register())
    yield found
    found.api.machine.check()
    found.close()


@pytest.fixture(scope="module")
def s3(served):
    return served.client()


@pytest.fixture
def bucket(s3):
    name = f"b{time.monotonic_ns()}"
    s3.create_bucket(Bucket=name)
    return name


def send(method, url, body=None, **headers):
    with urllib3.PoolManager(retries=False) as pool:
        return pool.request(method, url, body, headers={k.replace("_", "-"): v for k, v in headers.items()})


def tags_of(s3, bucket, key):
    return {each["Key"]: each["Value"] for each in s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]}


def personal_client(served, name):
    with Client([served.endpoint], token=TOKEN) as admin:
        made = admin.access.create_token("user", policies=["personal"], name=name)
    return served.client(made.token)


def keys_in(s3, bucket):
    return {each["Key"] for each in s3.list_objects_v2(Bucket=bucket).get("Contents", [])}
