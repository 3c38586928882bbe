"""Chooses a deployment's secret and database password, and keeps the directory's copies of them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

from raftctl.cli import output
from raftctl.cli.deploy import databases, plan
from raftctl.cli.deploy.directory import SiteDirectory, read_directory
from raftctl.cli.deploy.messages import SiteFile
from raftctl.cli.deploy.plan import AllFacts
from raftctl.cli.install import keygen
from raftctl.config.builtin_agents import AGENTS
from raftctl.config.json_file import SIZE_LIMIT, read_regular
from raftctl.util.errors import UsageError

# Holds the new key while a rotation is under way. Like every name with a dot, it is not deployed.
_NEXT_SECRET = ".secret.next"
_ROTATION = ("accept the new", "present the new", "drop the old")


class SiteSecret:
    """The secret in the directory `site`. With `is_dry_run`, nothing is written."""

    def __init__(self, site: SiteDirectory, skipped: Sequence[str], *, is_dry_run: bool) -> None:
        self._site = site
        self._skipped = skipped
        self._is_dry_run = is_dry_run
        self._next_path = os.path.join(site.path, _NEXT_SECRET)
        # Path → the description and content of a secret to write to the directory before the first step.
        self._unsaved: dict[str, tuple[str, bytes]] = {}

    def choose(self, facts: AllFacts, *, rotates: bool) -> list[bytes]:
        """Return the contents of the secret to deploy in turn, of which only a rotation has several."""
        path = self._site.secret_path
        rotates = rotates or os.path.exists(self._next_path)
        if self._site.secret_name and os.path.lexists(path):
            content = read_regular(path, SIZE_LIMIT)
        elif self._site.needs_secret:
            _, content = self._unsaved[path] = self._find_secret(facts)
        elif rotates:
            raise UsageError(f"{self._site.path} has no secret to rotate; see: raftctl help rotate")
        else:
            return [b""]
        keys = plan.read_keys(content)
        if not keys:
            raise UsageError(f"{path} is damaged; remove it, and deploy takes the cluster's secret")
        contents = [content]
        if rotates:
            if self._skipped or len(keys) > 1:
                raise UsageError(f"a rotation needs all hosts, and exactly one key in {path}")
            if os.path.exists(self._next_path):
                new = plan.read_keys(read_regular(self._next_path, SIZE_LIMIT))
            else:
                new = (keygen.generate(),)
                self._unsaved[self._next_path] = "the new key", new[0].pem
            if not new:
                raise UsageError(f"{self._next_path} is damaged; to finish by hand, see: raftctl help rotate")
            stages = plan.plan_rotation(facts, keys[0], new[0])
            contents = [content if each == keys else b"".join(key.pem for key in each) for each in stages]
            keys = stages[0]
        if locked_out := plan.find_locked_out(facts, keys, self._skipped):
            raise UsageError(
                f"{path} would lock out {', '.join(locked_out)}; if it is outdated, remove it, and deploy "
                "takes the cluster's secret; to change that, use --rotate-secret"
            )
        return contents

    def _find_secret(self, facts: AllFacts) -> tuple[str, bytes]:
        """Describe and return the secret that most hosts have, or a new one if there cannot be a cluster."""
        members = [each for each in facts.values() if each.cluster_id]
        held = [each.secret for each in members or facts.values() if plan.read_keys(each.secret)]
        if held:
            return "the cluster's secret", max(held, key=held.count)
        if members or self._skipped:
            raise UsageError(
                f"{self._site.secret_path} is missing, and a cluster may exist that a new secret would lock "
                "out; copy a member's secret there, or see: raftctl help secret"
            )
        return "a new secret", keygen.generate().pem

    def add_password(self, facts: AllFacts) -> SiteDirectory:
        """Return the directory with the password of its built-in agent, if it lacks one."""
        site = self._site
        if not (layout := AGENTS.get(site.lacks_password)):
            return site
        held = databases.find_password(facts, site.servers, layout.PASSWORD_FILE)
        content = held or f"{os.urandom(16).hex()}\n".encode()
        what = "the servers' password" if held else "a new password"
        self._unsaved[os.path.join(site.path, layout.PASSWORD_FILE)] = f"{what} for {layout.TITLE}", content
        return read_directory(site.path, {layout.PASSWORD_FILE: SiteFile(content)})

    def save(self) -> None:
        """Write what `choose` and `add_password` have made or found to the directory."""
        for path, (what, content) in self._unsaved.items():
            if not self._is_dry_run:
                output.write_file(path, content)
            verb = "would save" if self._is_dry_run else "saved"
            output.report(f"{verb} {what} as {path}; keep it private, and out of git")
        self._unsaved.clear()

    def rotate(self, secrets: Sequence[bytes]) -> Iterator[bytes]:
        """Announce and yield each of the later `secrets` to deploy. Then make the new key the directory's."""
        for secret, words in zip(secrets, _ROTATION[-len(secrets) :]):
            output.report(f"{'would make' if self._is_dry_run else 'making'} all hosts {words} key")
            yield secret
        if os.path.exists(self._next_path) and not self._is_dry_run:
            content = read_regular(self._next_path, SIZE_LIMIT)
            output.write_file(os.path.realpath(self._site.secret_path), content)
            os.unlink(self._next_path)
            output.report(f"{self._site.secret_path} has the new key")
