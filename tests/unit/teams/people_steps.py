"""Random changes of teams, members, policies, tokens and tasks, each compared with the model."""

from __future__ import annotations

from tests.unit.api.harness import TOKEN
from tests.unit.teams.data_steps import CONFLICT, DENIED, DataSteps
from tests.unit.teams.model import (
    POLICIES,
    PUBLIC,
    SUBFOLDER,
    TEAMS,
    USERS,
    VIEWER,
    Actor,
    Principal,
    folder_of,
)

PASSWORD = "correct horse battery staple"
RANK_OPTIONS = {"owner": ["--owner"], "member": [], "reader": ["--reader"]}


class Steps(DataSteps):
    def __init__(self, world, random):
        super().__init__(world, random)
        self.users = {}
        self.teams = {}
        """The principal as which each team's work runs."""

    def set_up(self):
        for name, (mode, target) in POLICIES.items():
            public = [f"files:/{PUBLIC}", f"kv:{PUBLIC}/", f"etcd:/{PUBLIC}/", f"chat:{PUBLIC}--*"]
            grants = public if target == PUBLIC else [f"files:{SUBFOLDER}"]
            self.run(self.admin, "policy", "set", name, *(f"--{mode}={each}" for each in grants))
        for folder in ("/home", f"/{PUBLIC}"):
            self.run(self.admin, "fs", "mkdir", folder)
        for name in (*USERS, VIEWER):
            self.create_user(name)
        for team in TEAMS:
            self.create_team(team)
        for _ in range(4):
            self.add_member()

    # Users

    def create_user(self, name):
        role = "viewer" if name == VIEWER else "user"
        self.run(self.admin, "user", "put", name, "--role", role, stdin=PASSWORD)
        self.users[name] = Principal(name, role, has_home=True)
        self.actors.append(Actor(name, self.users[name], self.world.log_in(name, PASSWORD)))
        self.spaces.append(name)

    def reuse_user_name(self):
        """The new user inherits no team, policy, credential or data."""
        name = self.random.choice(USERS)
        former = self.retire_actors(lambda each: each is self.users[name])
        self.delete_etcd_keys(name)
        self.run(self.admin, "user", "rm", name, "--purge", "--yes")
        self.forget_space(name)
        self.create_user(name)
        self.require_revoked(former, name)

    def change_policies(self):
        user = self.users[self.random.choice(sorted(self.users))]
        user.policies = set(self.random.sample(sorted(POLICIES), self.random.randint(0, 2)))
        options = [f"--policy={each}" for each in ("personal", *sorted(user.policies))]
        self.run(self.admin, "user", "put", user.name, "--role", user.role, "--keep", *options)

    # Teams

    def create_team(self, team):
        owner = self.users[self.random.choice(USERS)]
        command = ("team", "create", team, "--owner", owner.name)
        self.attempt(self.random.choice(self.actors[1:]), False, *command)
        self.attempt(self.admin, True, *command)
        owner.ranks[team] = "owner"
        self.teams[team] = Principal(team, ranks={team: "member"})
        self.spaces.append(team)

    def may_manage(self, actor, team):
        return actor.principal.manages(team) and not actor.task

    def draw_non_owner(self, team):
        return self.random.choice([each for each in self.users.values() if each.ranks.get(team) != "owner"])

    def add_member(self):
        team = self.random.choice(TEAMS)
        actor = self.draw_actor(lambda each: each.manages(team))
        user = self.draw_non_owner(team)
        ranks = ["reader"] if user.role == "viewer" else ["owner", "reader", "member", "member", "member"]
        rank = self.random.choice(ranks)
        if self.attempt(
            actor, self.may_manage(actor, team), "team", "add", team, user.name, *RANK_OPTIONS[rank]
        ):
            user.ranks[team] = rank

    def remove_member(self):
        team = self.random.choice(TEAMS)
        user = self.draw_non_owner(team)
        actor = self.draw_actor(lambda each: each.manages(team))
        if team not in user.ranks or actor.principal is user:
            return
        if self.attempt(actor, self.may_manage(actor, team), "team", "remove", team, user.name):
            del user.ranks[team]

    def reuse_team_name(self):
        """The new team inherits no member, token or data."""
        team = self.random.choice(TEAMS)
        folder = folder_of(team)
        self.put_file(self.admin, f"{folder}/d/x")
        self.run(self.admin, "team", "rm", team, expect=CONFLICT)
        former = self.retire_actors(lambda each: not each.has_home and team in each.ranks)
        self.run(self.admin, "fs", "rm", "-r", folder)
        self.run(self.admin, "fs", "purge", "--yes", folder)
        self.delete_etcd_keys(team)
        if team in self.values["kv"]:
            self.run(self.admin, "kv", "rm", f"{team}/k")
        if team in self.values["secret"]:
            self.run(self.admin, "secret", "rm", f"{team}/s")
        if team in self.messages:
            self.run(self.admin, "chat", "rm", f"{team}--room", "--yes")
        self.run(self.admin, "team", "rm", team)
        self.forget_space(team)
        for user in self.users.values():
            user.ranks.pop(team, None)
        self.create_team(team)
        self.require_revoked(former, team)

    # Tokens and tasks

    def create_personal_token(self):
        login = self.random.choice([each for each in self.actors if each.label in self.users])
        options = ("--personal", "--role", login.principal.role, "--name", self.new_text())
        token = self.run(login, "token", "create", *options).strip()
        self.actors.append(Actor(f"token of {login.label}", login.principal, token))

    def create_team_token(self):
        team = self.random.choice(TEAMS)
        actor = self.random.choice([each for each in self.actors if each.label in {*self.users, "admin"}])
        role = self.random.choice(["user", "viewer"])
        name = self.new_text()
        command = ("token", "create", "--team", team, "--role", role, "--name", name)
        if not actor.principal.manages(team):
            self.attempt(actor, False, *command)
            return
        principal = Principal(name, role, ranks={team: "member" if role == "user" else "reader"})
        self.actors.append(Actor(f"{role} token of {team}", principal, self.run(actor, *command).strip()))

    def start_task(self):
        """Start a task that acts for its submitter, or for a team and then never for its submitter."""
        actor = self.random.choice([each for each in self.actors if each.label in USERS])
        team = self.random.choice([None, *TEAMS])
        self.log.append(f"{actor.label}: submit a task of {team or 'their own'}")
        task_id = self.world.submit_task(actor.token, team)
        assert (task_id is not None) == (not team or actor.principal.ranks.get(team) in {"owner", "member"})
        if task_id is None:
            return
        task, token = self.world.start_task(task_id)
        principal = self.teams[team] if team else actor.principal
        self.actors.append(Actor(f"task of {principal.name}", principal, token, task))

    # What a name leaves behind

    def retire_actors(self, is_affected):
        """Stop using the credentials of some principals, end their tasks, and return the actors."""
        retired = [each for each in self.actors if is_affected(each.principal)]
        for actor in retired:
            self.actors.remove(actor)
            if actor.task:
                self.world.finish_task(actor.task)
        return retired

    def require_revoked(self, actors, space):
        for actor in actors:
            self.run(actor, "kv", "get", f"{space}/k", expect=DENIED)

    def delete_etcd_keys(self, space):
        self.world.etcd(TOKEN, "kv/deleterange", key=f"/{space}/k")
        self.world.compact_etcd(TOKEN)

    def forget_space(self, space):
        self.spaces.remove(space)
        self.files.remove(folder_of(space))
        self.files.purge(folder_of(space))
        for values in (*self.values.values(), self.messages):
            values.pop(space, None)
