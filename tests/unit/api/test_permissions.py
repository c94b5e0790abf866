"""What a member tells the dashboard about a caller, and the input that it rejects for every client."""

import pytest

from raftos.errors import InvalidInput
from raftos.member.policy.access_input import check_separate_grants
from raftos.state.domains.access import SetPolicy
from tests.unit.api.credentials import login_token
from tests.unit.api.restricted import run

DAY_S = 86_400


def test_permissions_follow_role_policy_and_rank(tmp_path):
    async def scenario(api, admin):
        async def ask(user, query):
            token = await login_token(api, user)
            return (await api.get(f"/v1/login/permissions?{query}", authorization=f"Bearer {token}")).json

        await admin.access.put_user("ann", "user")
        await admin.access.put_user("vic", "viewer")
        await admin.teams.create("lab")
        await admin.teams.add("lab", "ann", rank="reader")
        assert await ask("ann", "kind=files&name=/lab/a") == {
            "may_read": True,
            "may_write": False,
            "places": [
                {"name": "/home/ann", "is_prefix": False, "may_write": True},
                {"name": "/lab", "is_prefix": False, "may_write": False},
            ],
        }
        assert not (await ask("ann", "kind=files&name=/laboratory"))["may_read"]
        assert (await ask("ann", "kind=chat&name=ann--notes"))["may_write"]
        assert await ask("vic", "kind=kv&name=vic/a") == {
            "may_read": True,
            "may_write": False,
            "places": [{"name": "vic/", "is_prefix": True, "may_write": False}],
        }

    run(tmp_path, scenario)


def test_member_rejects_a_blank_name_an_endless_lifetime_and_joined_grants(tmp_path):
    async def scenario(_api, admin):
        await admin.teams.create("lab")
        for owner in ({"policies": ["monitor"]}, {"team": "lab"}):
            with pytest.raises(InvalidInput, match="only spaces"):
                await admin.access.create_token("viewer", name="  ", **owner)
            with pytest.raises(InvalidInput, match="lifetime"):
                await admin.access.create_token("viewer", ttl_s=9_999_999 * DAY_S, **owner)
        century = await admin.access.create_token("viewer", ttl_s=36_525 * DAY_S, team="lab")
        with pytest.raises(InvalidInput, match="lifetime"):
            await admin.access.rotate_token(century.id, overlap_s=0, ttl_s=9_999_999 * DAY_S)
        with pytest.raises(InvalidInput, match="several grants"):
            await admin.access.set_policy("joined", write=["kv:a/ tasks"])

    run(tmp_path, scenario)


@pytest.mark.parametrize("grant", ["kv:a/ tasks", "kv:a/,kv:b/", "files:/a, tasks, compact", "kv:a chat:b"])
def test_joined_grants_are_rejected(grant):
    with pytest.raises(InvalidInput):
        check_separate_grants(SetPolicy("p", write=(grant,)))


def test_pattern_may_contain_spaces_and_commas():
    grants = ("kv:x, y", "files:/old tasks/", "files:/my tasks 2", "kv:a/kv:b", "tasks")
    assert check_separate_grants(SetPolicy("p", write=grants)) is None
