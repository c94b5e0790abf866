"""The audit log names each change to another principal's work or message, and none to one's own."""

from raftos.member.auth.audit import Audit
from tests.unit.api.restricted import client_of, run


async def login(api, admin, name, role):
    return client_of(
        api,
        (
            await admin.access.create_token(
                role, name=name, policies=None if role == "admin" else ["unrestricted"]
            )
        ).token,
    )


async def change_everything(client, task, sequence):
    await client.tasks.cancel(task)
    await client.triggers.pause("nightly")
    await client.services.stop("web")
    await client.chat.edit("ops", sequence, "changed", sender="ann")
    await client.chat.redact("ops", sequence, sender="ann")


async def create_everything(client):
    task = await client.tasks.submit(["true"])
    await client.triggers.add("nightly", ["true"], cron="@yearly")
    await client.services.run("web", ["true"], replicas=0)
    posted = await client.chat.send("ops", "hello", sender="ann")
    return task.id, posted.sequence


def test_operators_changes_are_recorded_with_the_owner(tmp_path):
    async def scenario(api, admin):
        await admin.chat.create("ops")
        async with await login(api, admin, "ann", "user") as ann:
            task, sequence = await create_everything(ann)
        async with await login(api, admin, "olga", "admin") as olga:
            audit = Audit(api.member, {})
            await change_everything(olga, task, sequence)
        await audit.flush()
        assert [(each.who, each.action, each.subject) for each in await admin.access.audit()] == [
            ("olga", "tasks.cancel", f"{task} of ann"),
            ("olga", "triggers.pause", "nightly of ann"),
            ("olga", "services.stop", "web of ann"),
            ("olga", "chat.edit", "ops 1 of ann"),
            ("olga", "chat.redact", "ops 1 of ann"),
        ]
        assert (await admin.tasks.show(task)).cancelled_by == "olga"

    run(tmp_path, scenario)


def test_own_changes_are_not_recorded_but_a_granted_role_is(tmp_path):
    async def scenario(api, admin):
        await admin.chat.create("ops")
        audit = Audit(api.member, {})
        async with await login(api, admin, "ann", "operator") as ann:
            await change_everything(ann, *await create_everything(ann))
        await audit.flush()
        assert [each.subject for each in await admin.access.audit()] == ["ann as operator"]

    run(tmp_path, scenario)


def test_moving_the_read_marker_of_another_user_or_token_is_recorded(tmp_path):
    async def scenario(api, admin):
        await admin.chat.create("ops")
        await admin.chat.send("ops", "hello", sender="ann")
        await admin.access.put_user("ann", "user")
        await admin.access.create_token("user", policies=["unrestricted"], name="bot")
        async with await login(api, admin, "olga", "operator") as olga:
            audit = Audit(api.member, {})
            for reader in ("ann", "bot", "olga", "unix-account"):
                await olga.chat.mark_read("ops", 1, reader=reader)
        await audit.flush()
        entries = await admin.access.audit()
        assert [(each.who, each.subject) for each in entries if each.action == "chat.mark"] == [
            ("olga", "ops 1 of ann"),
            ("olga", "ops 1 of bot"),
        ]

    run(tmp_path, scenario)
