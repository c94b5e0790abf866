"""The planner's decisions. Each case starts from the healthy cluster of `Fleet`."""

import pytest

from deploy.ansible.plugins.module_utils.model import Failure
from deploy.ansible.plugins.plugin_utils.planner.maintenance import plan_reboot
from deploy.ansible.plugins.plugin_utils.planner.types import Node
from deploy.ansible.plugins.plugin_utils.variables import reject_misspellings, require_defined
from raftos.levels import LEVEL, MIN_LEVEL
from tests.unit.ansible.fleet import Fleet

DISRUPTIVE = {
    "bootstrap_member": "bootstrap",
    "stop_member": "stop",
    "start_member": "start",
    "restart_member": "restart",
    "restart_agent": "restart",
    "change_secrets": "rotate",
    "reboot": "reboot",
    "mask": "mask",
    "drain": "drain via",
    "remove_node": "remove via",
    "remove_live_member": "lock and remove via",
    "enable_level": "enable via",
}
ROLLING = "restart db2; restart db3; restart db1"
ROUND = "rotate db2; rotate db3; rotate db1"
FORMED = "bootstrap db1 db2 db3; restart w1 w2"
BACKUP_ID = "20261230-060107-7164"
RESTORE = f"backup db2; request restore {BACKUP_ID}"
HALF_CREATED = "wipe db2 db3; unfinished db1 create; flag db1 may_bootstrap; save cluster_id"
ABANDONED = "; ".join(f"unfinished db{n} {BACKUP_ID}; flag db{n} may_bootstrap" for n in (1, 2, 3))
"""A restore has failed, and the operator has put the former data back."""
TWO_MEMBERS = "expel db3; unlist db3"
ROTATING = "save new_secret new"
RETIRING = f"{ROTATING}; secrets new,old; request retire_old_secret"
FOREIGN = "serve w1 c2 other"
DRILL = f"wipe db1 db2 db3; {RESTORE}; request restore_paused"
FULL_STOP = f"upgrade {LEVEL + 1}; request allow_full_stop"
ALL_TOGETHER = "stop db1 db2 db3; start db1 db2 db3; restart w1 w2"

COMPLETE = [
    ("site", FULL_STOP, ALL_TOGETHER),
    ("site", f"{FULL_STOP}; stop db3", ALL_TOGETHER),
    ("site", f"{FULL_STOP}; stop db1 db2 db3", ALL_TOGETHER),
    ("site", f"{FULL_STOP}; request enable_level", f"{ALL_TOGETHER}; enable via db1"),
    ("site", f"{FULL_STOP}; unplug db3; limit db1 db2", "stop db1 db2; start db1 db2"),
    ("site", f"{FULL_STOP}; {TWO_MEMBERS}", "stop db1 db2; start db1 db2; restart w1 w2"),
    ("site", "upgrade; request allow_full_stop", f"{ROLLING}; restart w1 w2"),
    ("site", f"{FOREIGN}; expel w1", ""),
    ("site", f"{FOREIGN}; stop w1; upgrade", f"{ROLLING}; restart w2"),
    ("site", f"new; request create; {FOREIGN}", "bootstrap db1 db2 db3; restart w2"),
    ("site", f"{DRILL}; {FOREIGN}", "bootstrap db1 db2 db3; restart w2"),
    ("site", f"wipe db1 db2 db3; {RESTORE}; {FOREIGN}; mask w1", "bootstrap db1 db2 db3; restart w2"),
    ("site", f"wipe db1 db2 db3; {RESTORE}; {FOREIGN}; limit db1 db2 db3", "bootstrap db1 db2 db3"),
    ("site", f"{FOREIGN} dead; hang w1", "restart w1"),
    ("site", "serve w1 c2 db1; hang w1", "restart w1"),
    ("site", f"wipe db1 db2 db3; {RESTORE}; {FOREIGN} dead", FORMED),
    ("site", f"wipe db1 db2 db3; {RESTORE}; serve w1 c2 db3", FORMED),
    ("site", "serve w1 c1 alias; stop w1", "restart w1"),
    ("site", f"{FOREIGN}; data w1 empty", "restart w1"),
    ("site", "python db2 3.13; python w1 3.13", "restart db2; restart w1"),
    ("remove", f"{FOREIGN}; expel w1; request remove w1", ""),
    ("remove", f"{FOREIGN}; hang w1; request remove w1", "remove via db1"),
    ("rotate_secret", "secrets old,new; record db2 old new", ROUND),
    ("rotate_secret", "secrets new,old; record db2 old new; save secret; request retire_old_secret", ROUND),
    ("site", "new; request create", FORMED),
    ("site", f"{HALF_CREATED}; request create", FORMED),
    ("site", "unfinished db1 create; request create", "restart w1 w2"),
    ("site", f"wipe db1 db2 db3; {RESTORE}", FORMED),
    ("site", "request create false", ""),
    ("site", "upgrade", f"{ROLLING}; restart w1 w2"),
    ("site", "upgrade; request agent_batch_size 1", f"{ROLLING}; restart w1; restart w2"),
    ("site", "upgrade; limit db3", "restart db3"),
    ("site", "upgrade; settle; request enable_level", "enable via db1"),
    ("site", "upgrade; stop db3", "start db3; restart db2; restart db1; restart w1 w2"),
    ("site", "set db2 log_level debug", "restart db2"),
    ("site", "set db2 log_level debug; edit db2", "restart db2"),
    ("site", "set db2 log_level debug; settle; set db2 log_level", "restart db2"),
    ("site", "set db2 log_level debug; hang db2", "start db2"),
    ("site", "hang db2", ""),
    ("site", "edit db2", ""),
    ("site", "edit db2; restart db2", "restart db2"),
    ("site", "stop db1 db2 db3", "start db1 db2 db3"),
    ("site", "stop db1 db2 db3; add db4 db5 db6", "start db1 db2 db3; start db4 db5 db6"),
    ("site", "add db4 w3", "start db4; restart w3"),
    ("site", "wipe db1 w1", "start db1; restart w1"),
    ("site", "grow db4 db5; wipe db1 db2", "start db1 db2"),
    ("site", "unplug db3; add db4; limit db4", "start db4"),
    ("site", "mask db3; mask w1", ""),
    ("site", "data db3 removed; expel db3", ""),
    ("site", "stop db3; expel db3", ""),
    ("site", "unlist db3; set db2 log_level debug", "restart db2"),
    ("site", f"{TWO_MEMBERS}; set db2 log_level debug; request allow_downtime", "restart db2"),
    ("site", "secrets new,old; wipe db3", "start db3"),
    ("site", "save cluster_id before-restore", ""),
    ("reboot", "", "reboot w1; reboot w2; reboot db2; reboot db3; reboot db1"),
    ("reboot", "unplug db3; limit w1", "reboot w1"),
    ("reboot", "encrypt db2; limit db2; request allow_key_loss", "reboot db2"),
    ("remove", "request remove db1", "lock and remove via db2; mask db1"),
    ("remove", "unplug db3; unlist db3; request remove db3", "remove via db1"),
    ("remove", "stop db3; expel db3; request remove db3", "mask db3"),
    ("remove", "mask db3; expel db3; request remove db3", ""),
    ("remove", "request remove w1", "drain via db1; mask w1; remove via db1"),
    ("remove", "request remove w1; request force", "mask w1; remove via db1"),
    ("rotate_secret", "", f"{ROUND}; {ROUND}"),
    ("rotate_secret", f"{ROTATING}; secrets old,new db2 db3", f"rotate db1; {ROUND}"),
    ("rotate_secret", f"{ROTATING}; secrets new,old", ""),
    ("rotate_secret", f"{ROTATING}; secrets new,old; flag db1 has_unloaded_secrets", "rotate db1"),
    ("rotate_secret", RETIRING, ROUND),
    ("rotate_secret", f"{RETIRING}; secrets new", ""),
    ("rotate_secret", f"{RETIRING}; secrets new db2 db3", "rotate db1"),
    ("rotate_secret", "request retire_old_secret", ""),
]
PARTIAL = [
    ("site", f"wipe db1 db2 db3; {RESTORE}; {FOREIGN}", "bootstrap db1 db2 db3; restart w2", "agent on w1"),
    ("reboot", f"{FOREIGN}; limit w1 w2", "reboot w2", "another cluster"),
    ("site", "unplug db3; add db4", "start db4", "db3 is unreachable"),
    ("site", "upgrade; unplug db3; limit db2", "", "db3 is unreachable"),
    ("site", "upgrade; lose_ssh db3", "", "db3 is unreachable"),
    ("site", "upgrade; stop db3; limit db2", "", "db3 is stopped"),
    ("site", "upgrade; mask db3; request enable_level", "", "db3 is masked"),
    ("site", "upgrade; stop db3; unlist db3", "", "db3 is down"),
    ("site", "upgrade; unplug w1", f"{ROLLING}; restart w2", "w1 is unreachable"),
    ("site", "data db3 unmounted", "", "db3 is unmounted"),
    ("site", "upgrade; secrets old,new db2; stop db3", "start db3", "rotation"),
    ("site", "secrets old,new; add db4", "", "rotation"),
    ("reboot", "unplug w1; limit w1 w2", "reboot w2", "w1 was not rebooted"),
]
REJECTED = [
    ("site", "lose_ssh db1; lose_ssh db2; lose_ssh db3", "no member was reached"),
    ("site", "request restore_paused", "needs raftos_restore"),
    ("site", "request restore_plaintext", "needs raftos_restore"),
    ("site", f"{ABANDONED}; save cluster_id; {RESTORE}; request restore_paused", "needs empty members"),
    ("reboot", "python w1 3.13", "site first"),
    ("rotate_secret", "python db2 3.13", "site first"),
    ("rotate_secret", "secrets old,other; record db2 older old", "started elsewhere"),
    ("site", "new", "raftos_create"),
    ("site", "request create", "needs empty members"),
    ("site", RESTORE, "needs empty members"),
    ("site", "new; request create; unplug db3", "db3 is unreachable"),
    ("site", "new; request create; limit db1 db2", "db3 is outside --limit"),
    ("site", "new; request create; data db3 unmounted", "needs empty members"),
    ("site", "new; request create; data db3 locked", "needs empty members"),
    ("site", "new; request create; data db3 partial", "needs empty members"),
    ("site", "wipe db1 db2 db3; request create", "another cluster"),
    ("site", "save secret other; save cluster_id c2", "another cluster"),
    ("site", f"{ABANDONED}; {RESTORE}", "needs empty members"),
    ("site", HALF_CREATED, "interrupted"),
    ("site", f"{HALF_CREATED}; {RESTORE}", "needs empty members"),
    ("site", f"new; {RESTORE}", "latest secret"),
    ("site", f"wipe db1 db2 db3; {RESTORE}; save is_drill yes", "that of a drill"),
    ("site", f"{DRILL}; save secret; secrets old", "never replaced"),
    ("site", "request new_target", "needs raftos_backup"),
    ("site", f"wipe db1 db2 db3; {ROTATING}; {RESTORE}", "secret.new"),
    ("site", "wipe db1 db2", "disaster-recovery.md"),
    ("site", "wipe db1 db2; stop db3", "disaster-recovery.md"),
    ("site", "wipe db1 db2; unfinished db3 create; request create", "disaster-recovery.md"),
    ("site", "grow db4 db5; wipe db1 db2 db3; limit db1", "disaster-recovery.md"),
    ("site", "grow db4; wipe db1 db2", "disaster-recovery.md"),
    ("site", "foreign db3; limit w1", "different cluster ids"),
    ("site", "flag db1 is_from_init", "cannot be adopted"),
    ("site", f"stop db1 db2 db3; upgrade {MIN_LEVEL - 1}", f"level {MIN_LEVEL}"),
    ("site", f"upgrade {MIN_LEVEL - 1}", f"level {MIN_LEVEL}"),
    ("site", f"upgrade {LEVEL + 1}", "`raftos level enable`.*raftos_allow_full_stop"),
    ("site", f"upgrade {LEVEL + 1}; limit w1", "raftos_allow_full_stop"),
    ("site", f"upgrade {LEVEL + 1}; request allow_downtime", "raftos_allow_full_stop"),
    ("site", f"upgrade {LEVEL + 1}; stop db1 db2 db3", "raftos_allow_full_stop"),
    ("site", f"{FULL_STOP}; limit db1 db2", "cannot stop db3"),
    ("site", f"{FULL_STOP}; lose_ssh db3", "cannot stop db3"),
    ("site", f"{FULL_STOP}; unlist db3", "cannot stop db3"),
    ("site", f"{FULL_STOP}; unplug db2; unplug db3", "no majority"),
    ("site", f"{FULL_STOP}; secrets old,new", "rotation is in progress"),
    ("site", "set db2 name other", "change the name"),
    ("site", "set w1 name other", "change the name"),
    ("site", "set db2 cluster other", "change the cluster name"),
    ("site", "add db4; set db4 name db1", "both named db1"),
    ("site", "move db2", "change the address"),
    ("site", "wipe db2; move db2", "change the address"),
    ("site", "set db2 listen :5001", "change the port"),
    ("site", "set db2 encryption_key_file /key", "change the encryption"),
    ("site", "encrypt db2; set db2 encryption_key_file", "change the encryption"),
    ("site", "stop db1; secrets retired db1", "never replaced"),
    ("site", f"{TWO_MEMBERS}; upgrade", "raftos_allow_downtime"),
    ("site", "request create maybe", "true or false"),
    ("site", "request force", "does not apply"),
    ("site", "request timeout_s 0", "at least 1"),
    ("site", f"request restore {BACKUP_ID}", "needs raftos_backup"),
    ("site", "backup w1", "raftos_members"),
    ("site", "set db1 bootstrap true", "cannot set"),
    ("site", "set db1 RAFTOS_DATA_DIR /other", "cannot set"),
    ("reboot", "unplug db3; limit db2", "db3 is unreachable"),
    ("reboot", TWO_MEMBERS, "raftos_allow_downtime"),
    ("reboot", "encrypt w1", "raftos_allow_key_loss"),
    ("remove", "", "raftos_remove"),
    ("remove", "request remove typo", "neither in the inventory nor in the cluster"),
    ("remove", "unplug db3; request remove db2", "db3 is unreachable"),
    ("remove", "stop db2; request remove db3; request force", "db2 is stopped"),
    ("remove", "alias db3 db3.example; request remove db3", "inventory name"),
    ("remove", "alias db3 dbx; hang db3; lose_ssh dbx; request remove dbx", "ran one of db3"),
    ("site", "stop db1 db2 db3; secrets stale db1", "secret file on db1"),
    ("site", "unlist db3; add db3.example", "still runs"),
    ("rotate_secret", "stop db3", "db3 is stopped"),
    ("rotate_secret", "limit db1 db2", "every member"),
    ("rotate_secret", "unlist db3", "every member"),
    ("rotate_secret", TWO_MEMBERS, "raftos_allow_downtime"),
    ("rotate_secret", "secrets old,other", "started elsewhere"),
    ("rotate_secret", f"{ROTATING}; secrets old,other", "fits no round"),
    ("rotate_secret", f"{RETIRING}; secrets old,new db1", "round 2 is not finished"),
]
ORDERS = [
    ("site", FULL_STOP, "install validate stop_member start_member await_level restart_agent"),
    ("rotate_secret", f"{RETIRING}; secrets new", "run_command finish_rotation"),
    ("site", "add db4", "check_addresses check_room install"),
    ("site", f"{DRILL}; timer db2", "remove_timer bootstrap_member"),
    (
        "rotate_secret",
        "secrets new; record db1 old new; request retire_old_secret",
        "begin_rotation run_command forget_rotation finish_rotation",
    ),
    ("site", ABANDONED, "forbid_bootstrap finish_request"),
    ("site", "upgrade; stop db3", "install validate start_member await_daemon restart_member release_build"),
    ("site", "upgrade", "check_room claim_build install"),
    ("site", "backup db1", "set_max_age record_timer back_up install_timer"),
    ("site", f"{DRILL}; save secret", "mark_drill save_secret bootstrap_member"),
    ("remove", "request remove w1", "check_volumes drain"),
    ("remove", "backup db2; request remove db2", "check_volumes set_max_age record_timer remove_live_member"),
    (
        "site",
        "new; request create",
        "save_secret bootstrap_member forbid_bootstrap restart_agent finish_request",
    ),
    ("site", f"wipe db1 db2 db3; {RESTORE}", "await_restore forbid_bootstrap back_up install_timer"),
    ("reboot", "limit db2", "await_turn_to_reboot reboot await_daemon"),
    ("rotate_secret", "", "begin_rotation change_secrets"),
    (
        "rotate_secret",
        f"{RETIRING}; backup db1",
        "await_old_secret_unused change_secrets run_command back_up finish_rotation",
    ),
]


def disruptions(plan):
    stages = [stage for stage in plan.stages if stage.action in DISRUPTIVE]
    return "; ".join(" ".join([DISRUPTIVE[stage.action], *stage.arguments]) for stage in stages)


def arguments_of(plan, action):
    return next(stage.arguments for stage in plan.stages if stage.action == action)


@pytest.mark.parametrize(("playbook", "history", "expected"), COMPLETE)
def test_complete_plan(playbook, history, expected):
    plan = Fleet(history).plan(playbook)
    assert disruptions(plan) == expected
    assert plan.omissions == []


@pytest.mark.parametrize(("playbook", "history", "expected", "cause"), PARTIAL)
def test_plan_does_what_is_safe_and_reports_the_rest(playbook, history, expected, cause):
    plan = Fleet(history).plan(playbook)
    assert disruptions(plan) == expected
    assert cause in plan.omissions[0]


@pytest.mark.parametrize(("playbook", "history", "cause"), REJECTED)
def test_rejected_run(playbook, history, cause):
    fleet = Fleet(history)
    with pytest.raises(Failure, match=cause):
        fleet.plan(playbook)


@pytest.mark.parametrize(("playbook", "history", "order"), ORDERS)
def test_order_of_stages(playbook, history, order):
    actions = [stage.action for stage in Fleet(history).plan(playbook).stages]
    positions = [actions.index(action) for action in order.split()]
    assert positions == sorted(positions)


@pytest.mark.parametrize(
    ("history", "note"),
    [
        ("mask db3", "db3 is masked"),
        ("expel db3", "db3 is removed"),
        ("unlist db3; settle", "db3 is missing from the inventory"),
        ("upgrade; settle", "raftos_enable_level"),
        (f"{ROTATING}; secrets new", "rotate_secret"),
    ],
)
def test_site_only_reports(history, note):
    plan = Fleet(history).plan()
    assert plan.stages == []
    assert note in plan.notes[0]


def test_request_in_the_inventory_is_rejected():
    fleet = Fleet("new")
    fleet.inventory["db2"]["raftos_create"] = True
    with pytest.raises(Failure, match="delete it from the inventory"):
        fleet.plan()


@pytest.mark.parametrize("secrets", ["newer", "old,new", "new,old"])
def test_wiped_member_gets_the_running_secrets_instead_of_the_saved_one(secrets):
    plan = Fleet(f"secrets {secrets}; wipe db1").plan()
    assert arguments_of(plan, "start_member")["db1"]["spec"]["secrets"] == secrets.split(",")


def test_restart_waits_for_a_member_that_joins_in_the_same_run():
    plan = Fleet("add db4; upgrade").plan()
    assert arguments_of(plan, "restart_member")["db2"]["names"] == ["db1", "db2", "db3", "db4"]


def test_only_the_backup_host_reads_the_backup():
    members = arguments_of(Fleet(f"wipe db1 db2 db3; {RESTORE}").plan(), "bootstrap_member")
    assert {each["variables"]["RAFTOS_SEEDS"] for each in members.values()} == {"db2:4001,db1:4001,db3:4001"}
    assert [host for host, each in members.items() if "KEY" in each["variables"]] == ["db2"]


@pytest.mark.parametrize(("extra", "expected"), [("", None), ("; request restore_plaintext", "true")])
def test_restore_is_plaintext_only_on_request(extra, expected):
    members = arguments_of(Fleet(f"{DRILL}{extra}").plan(), "bootstrap_member")
    assert {each["variables"].get("RAFTOS_PLAINTEXT") for each in members.values()} == {expected}


def test_secret_of_stopped_members_is_not_saved():
    assert Fleet("stop db1 db2 db3; secrets stale; limit w1").plan().stages == []


@pytest.mark.parametrize("passphrase", [None, 83, True, ""])
def test_passphrase_must_be_text(passphrase):
    fleet = Fleet("backup db1")
    fleet.extra["raftos_backup"]["environment"] = {"RAFTOS_BACKUP_PASSPHRASE": passphrase}
    with pytest.raises(Failure, match="in quotes"):
        fleet.plan()


def test_removal_is_not_forced_by_default():
    plan = Fleet("unplug db3; request remove db3").plan("remove")
    assert arguments_of(plan, "remove_node")["db1"]["force"] is False


def test_volumes_are_checked_before_any_change():
    first = Fleet("request remove w1").plan("remove").stages[0]
    assert first.is_preflight
    assert first.arguments == {"db1": {"names": ["w1-agent"]}}


def test_forced_removal_of_an_agent_abandons_its_volumes():
    plan = Fleet("request remove w1; request force").plan("remove")
    assert "check_volumes" not in {stage.action for stage in plan.stages}
    assert arguments_of(plan, "remove_node")["db1"]["force"] is True


@pytest.mark.parametrize(("history", "secret"), [(f"{DRILL}; save secret", "new"), (DRILL, "old")])
def test_paused_restore_generates_a_secret_unless_one_is_saved(history, secret):
    members = arguments_of(Fleet(history).plan(), "bootstrap_member")
    assert members["db1"]["spec"]["secrets"] == [secret]


def test_adoption_keeps_the_settings_that_the_inventory_does_not_name():
    fleet = Fleet("set db2 labels")
    recipe = {"RAFTOS_REMOVE_DEAD_VOTERS": "true", "RAFTOS_LOG_LEVEL": "debug", "RAFTOS_LABELS": "a=b"}
    daemon = fleet.daemon("db2")
    daemon.settings = daemon.adopted = daemon.running = recipe
    settings = arguments_of(fleet.plan(), "restart_member")["db2"]["spec"]["settings"]
    assert settings.keys() & recipe.keys() == {"RAFTOS_LOG_LEVEL"}
    assert settings["RAFTOS_BOOTSTRAP"] == "false"
    assert settings["RAFTOS_HOLD_LEVEL"] == "true"


def test_host_with_another_clusters_agent_is_not_rebooted_for_its_member():
    survey = Fleet("serve db2 c2 other; limit db2").survey("reboot")
    survey.request.agents["db2"] = Node()
    assert disruptions(plan_reboot(survey)) == ""


@pytest.mark.parametrize(
    ("certificate", "exclusion"), [("db2's", None), ("other", "part of another cluster")]
)
def test_agent_is_not_foreign_if_its_endpoint_is_an_alias_of_a_member(certificate, exclusion):
    fleet = Fleet("serve w1 c2 former-name")
    fleet.facts["db2"].member.certificates = ["db2's"]
    fleet.facts["w1"].agent.certificates = [certificate]
    assert fleet.survey("site").exclusion("w1", "agent") == exclusion


@pytest.mark.parametrize("record", ["older old", "old abandoned"])
def test_leftover_record_does_not_replace_a_new_rotation(record):
    plan = Fleet(f"record db3 {record}").plan("rotate_secret")
    assert list(arguments_of(plan, "begin_rotation").values()) == [{"old": "old", "new": "new"}]


def test_each_other_member_resolves_a_new_address():
    checks = arguments_of(Fleet("add db4; move db4; limit db4").plan(), "check_addresses")
    assert checks == {host: {"addresses": {"db4": "elsewhere:4001"}} for host in ("db1", "db2", "db3")}


def test_restart_names_the_builds_and_the_settings_but_no_value():
    fleet = Fleet(
        "set db2 a 1; set db2 b 1; set db2 c 1; settle; set db2 b hidden; set db2 c; set db2 d 1; upgrade"
    )
    details = [stage.details for stage in fleet.plan().stages if stage.action == "restart_member"]
    reason = "replaces the build 1-py3.11 with 2-py3.11; adds RAFTOS_D; changes RAFTOS_B; removes RAFTOS_C"
    assert details[0] == {"db2": reason}


def test_null_in_the_install_environment_is_ignored():
    fleet = Fleet("upgrade")
    fleet.extra["raftos_install_environment"] = {"https_proxy": None, "no_proxy": "", "PIP_RETRIES": 2}
    environment = arguments_of(fleet.plan(), "install")["db1"]["environment"]
    assert environment == {"no_proxy": "", "PIP_RETRIES": "2"}


def test_abandoned_build_is_deleted_unless_it_is_wanted():
    plan = Fleet("abandon db2 2-py3.11; abandon db3 1-py3.11").plan()
    assert list(arguments_of(plan, "release_build")) == ["db2"]


@pytest.mark.parametrize(
    ("history", "has_timer"),
    [
        (DRILL, False),
        ("backup db2; flag db1 was_restored_paused; pause", False),
        ("backup db2; flag db1 was_restored_paused", True),
        ("backup db2; pause", True),
        ("backup db2; flag db1 was_restored_paused; save is_drill yes", False),
    ],
)
def test_paused_restore_writes_no_backup_until_it_resumes(history, has_timer):
    actions = {stage.action for stage in Fleet(history).plan().stages}
    assert ("install_timer" in actions) == has_timer
    assert ("back_up" in actions) == has_timer


@pytest.mark.parametrize(
    "name", ["raftos_backups", "raftos_bakup", "raftos_bakcup", "raftos_backop", "rafto_backup"]
)
def test_near_miss_is_rejected_unless_the_variable_is_set(name):
    reject_misspellings("db1", "member", [name, "raftos_backup"])
    with pytest.raises(Failure, match=f"{name}, but not raftos_backup"):
        reject_misspellings("db1", "member", [name])


@pytest.mark.parametrize(
    "name", ["raftos_backup_dir", "raftos_addresses", "raftos_creates", "raftos_agents_settings"]
)
def test_other_name_is_no_near_miss_for_a_member(name):
    assert reject_misspellings("db1", "member", [name]) is None


@pytest.mark.parametrize("name", ["raftos_restore_pause", "raftos_restore_pasued", "raftos_restored_paused"])
def test_near_miss_of_paused_is_rejected_only_in_a_restore(name):
    reject_misspellings("db1", "member", [name])
    reject_misspellings("db1", "member", [name, "raftos_restore", "raftos_restore_paused"])
    with pytest.raises(Failure, match=f"{name}, but not raftos_restore_paused"):
        reject_misspellings("db1", "member", [name, "raftos_restore"])


@pytest.mark.parametrize(
    ("name", "user", "other"),
    [
        ("raftos_address", "member", "agent"),
        ("raftos_member_settings", "member", "agent"),
        ("raftos_agent_settings", "agent", "member"),
    ],
)
def test_variable_must_be_defined_only_for_the_node_that_uses_it(name, user, other):
    undefined = {name: "no eth1"}
    require_defined(other, undefined)
    with pytest.raises(Failure, match="no eth1"):
        require_defined(user, undefined)


@pytest.mark.parametrize("setting", ["alarm_webhook", "heartbeat_url"])
def test_receiver_reaches_the_member_and_is_not_shown(setting):
    url = "https://chat.example/T0PSECRET?a=b&c=d"
    plan = Fleet(f"set db2 {setting} {url}").plan()
    assert f"'RAFTOS_{setting.upper()}': '{url}'" in str([stage.arguments for stage in plan.stages])
    shown = str([plan.notes, *((stage.title, stage.details) for stage in plan.stages)])
    assert f"adds RAFTOS_{setting.upper()}" in shown
    assert "T0PSECRET" not in shown
