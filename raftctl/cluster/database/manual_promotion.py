"""Handles `raftctl promote`: an operator can choose a database while none is the primary (P10). Pure.

A restored one can be chosen at any time. The caller then asks for a switchover, which waits for no position.
"""

from __future__ import annotations

import zlib
from typing import NamedTuple

from raftctl.cluster.database.fitness import Fitness, refuse_unfit
from raftctl.cluster.database.position_exchange import PositionExchange
from raftctl.cluster.database.primary_store import PrimaryStore
from raftctl.cluster.records import decode_record, encode_record
from raftctl.cluster.store.requests import NodeRequest, NodeRequestHandler, NodeResponse, refuse
from raftctl.failover.database.rules import (
    DatabaseRole,
    UnfitReason,
)
from raftctl.raft.core import Core
from raftctl.raft.inputs import LEADER
from raftctl.raft.messages import Instance
from raftctl.util.instants import Instant
from raftctl.util.quantities import SECOND
from raftctl.util.refusals import Refusal, RefusalReason

# How long an operator's choice stands. Later, it could pass over a primary that has returned.
CHOICE_NS = 60 * SECOND


class _Choice(NamedTuple):
    instance: Instance
    offer: str


def encode_choice(instance: Instance, offer: str) -> bytes:
    """Return the body of a PROMOTE request. `offer` is the `ServerDatabase.offer` that the operator saw."""
    return encode_record(_Choice(instance, offer))


class OperatorChoices(NodeRequestHandler):
    """Call only within a tick."""

    def __init__(self, own: Instance, core: Core, store: PrimaryStore, exchange: PositionExchange) -> None:
        self._own = own
        self._core = core
        self._store = store
        self._exchange = exchange
        self._chosen_at: Instant | None = None
        self._choices: dict[int, _Choice] = {}
        self._chosen: list[int] = []  # the requests whose choice is being committed

    @property
    def is_busy(self) -> bool:
        return bool(self._choices or self._chosen)

    def has_expired(self, now: Instant) -> bool:
        """Return True if this leader has seen a choice in the store for `CHOICE_NS`."""
        self._chosen_at = (self._chosen_at or now) if self._store.current.chosen else None
        return bool(self._chosen_at and now.reached(self._chosen_at.plus(CHOICE_NS)))

    def restart_timer(self) -> None:
        self._chosen_at = None

    def submit(self, request: NodeRequest) -> None:
        self._choices[request.token] = decode_record(_Choice, request.body)

    def withdraw(self, token: int) -> bool:
        return self._choices.pop(token, None) is not None

    def answer(self, now: Instant, fitness: Fitness) -> list[tuple[int, NodeResponse | None]]:
        """Return the responses to PROMOTE requests. None passes the request on to the next leader."""
        responses: list[tuple[int, NodeResponse | None]] = []
        is_leader = self._core.role == LEADER
        if not self._store.is_pending:
            # The chosen host may take the leadership as soon as it sees the choice, so it is the caller who
            # finds out whether the choice was committed.
            responses += [(token, NodeResponse(None)) for token in self._chosen]
            self._chosen = []
        if is_leader and (not fitness.context.is_authoritative or self._core.is_transferring):
            return responses
        for token, choice in self._choices.items():
            if not is_leader:
                responses.append((token, None))
            elif refusal := self._why_not_choose(choice, fitness):
                responses.append((token, refuse(refusal)))
            else:
                history = fitness.reports[choice.instance].position.history
                self._store.write(
                    now, fitness.primary._replace(chosen=choice.instance, chosen_history=history)
                )
                self._chosen_at = now
                self._chosen.append(token)
        self._choices = {}
        return responses

    def _why_not_choose(self, choice: _Choice, fitness: Fitness) -> Refusal | None:
        instance = choice.instance
        name = self._core.name(instance)
        report = fitness.reports.get(instance)
        frame = self._exchange.heard.get(instance)
        if fitness.context.is_paused:
            return Refusal(RefusalReason.PAUSED)
        if fitness.context.is_holding and not (report and report.position.is_restored and frame):
            return Refusal(RefusalReason.PRIMARY_RUNNING, self._core.name(self._own), name)
        if report is None:
            return Refusal(RefusalReason.NO_DATABASE, name)
        if report.position.role is DatabaseRole.DOWN:
            return refuse_unfit(name, UnfitReason.DOWN)
        if not (frame.is_host_eligible if frame else fitness.context.is_host_eligible):
            return Refusal(RefusalReason.SUCCESSOR_INELIGIBLE, name)
        return (
            None
            if choice.offer == self.offer(instance, fitness)
            else Refusal(RefusalReason.CHOICE_OUTDATED, name)
        )

    def offer(self, instance: Instance, fitness: Fitness) -> str:
        """Return a digest of what an operator weighs: the last primary, and which databases answer."""
        histories = sorted(
            (each, report.position.history)
            for each, report in fitness.reports.items()
            if report.position.role is not DatabaseRole.DOWN
        )
        return f"{zlib.crc32(repr((self._store.current.promotion, instance, histories)).encode()):08x}"
