#!/usr/bin/env python3
"""Tries every order of events of one transaction over two nodes: is it atomic, and is its client told the truth?

A model of src/frontend/conn/distributed. The transaction writes a key in its home slot and one in another slot,
and has latched both. Messages come late or never, links break, the coordinator dies, and slots get new primaries. A new
primary has any part of the log that includes what was copied to a majority. As in Raft, the log of an earlier primary
can win a later election, until the new one has copied a record of its own.

    transactions.py [FAILOVERS]

It checks the protocol, and then that it fails without each of RULES.
"""

import sys
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

RULES = {
    "prepare-is-copied": "a participant answers when its prepare record is copied",
    "decision-is-copied": "the home answers when the decision is copied",
    "outcome-ends-session": "before the home says that there is no decision, it ends the session that could log one",
    "outcome-is-copied": "the home tells an outcome when its log is copied",
    "finish-is-copied": "a decision is deleted when the participant's log without the prepare record is copied",
    "coordinator-knows": "a decision is deleted when the coordinator no longer asks for it",
    "new-primary-latches": "a new primary latches the keys of the prepare records that it finds",
}

Log = tuple[str, ...]


class Slot(NamedTuple):
    """A replica group. Its records: term, prepare, apply, discard; or term, decide, forget."""

    log: Log = ()
    copied: int = 0
    # The logs of earlier primaries that can still win an election.
    earlier: frozenset[Log] = frozenset()
    # What holds the latch: open, waits (for copies), prepared, in doubt; or nothing.
    session: str = "open"

    def append(self, record: str, session: str) -> "Slot":
        return self._replace(log=(*self.log, record), session=session)

    def is_copied(self) -> bool:
        return self.copied == len(self.log)

    def is_prepared(self) -> bool:
        return "prepare" in self.log and not {"apply", "discard"} & set(self.log)

    def has_decision(self) -> bool:
        return "decide" in self.log and "forget" not in self.log


class State(NamedTuple):
    home: Slot = Slot()
    other: Slot = Slot()
    # prepares, commits, asks; then what the client was told: done, not done, unknown.
    coordinator: str = "prepares"
    messages: frozenset[str] = frozenset({"prepare"})
    # Those that the home is to tell the outcome, and what it has read for them.
    outcomes: frozenset[tuple[str, bool]] = frozenset()
    failovers: int = 0

    def send(self, message: str) -> "State":
        return self._replace(messages=self.messages | {message})

    def tell(self, outcome: str) -> "State":
        return self._replace(coordinator=outcome).send("finish" if outcome == "done" else "abort")


Steps = Iterator[tuple[str, State]]


def coordinator_steps(state: State) -> Steps:
    if state.coordinator == "prepares":
        yield "the coordinator gives up", state.tell("not done")
        if "prepared" in state.messages:
            yield "the coordinator sends the commit", state._replace(coordinator="commits").send("commit")
    if state.coordinator == "commits":
        yield "the coordinator has waited for the home", state._replace(coordinator="asks")
        if "decided" in state.messages:
            yield "the coordinator learns of the decision", state.tell("done")
    if state.coordinator == "asks":
        for message, outcome in (("coordinator True", "done"), ("coordinator False", "not done")):
            if message in state.messages:
                yield f"the coordinator is told: {outcome}", state.tell(outcome)
    if state.coordinator in ("prepares", "commits", "asks"):
        yield "the coordinator dies, or stops asking", state._replace(coordinator="unknown")


def participant_steps(state: State, without: str) -> Steps:
    other, messages = state.other, state.messages
    if other.session == "open" and "prepare" in messages:
        yield "the participant prepares", state._replace(other=other.append("prepare", "waits"))
    if other.session == "waits" and (other.is_copied() or without == "prepare-is-copied"):
        yield "the participant answers", state._replace(other=other._replace(session="prepared")).send("prepared")
    if other.session in ("open", "waits", "prepared"):
        session = "in doubt" if other.is_prepared() else ""
        yield "the participant's link ends", state._replace(other=other._replace(session=session))
    orders = {"waits": ("finish", "abort"), "prepared": ("finish", "abort"), "in doubt": ("other True", "other False")}
    for message, record in zip(orders.get(other.session, ()), ("apply", "discard"), strict=False):
        if message in messages:
            yield f"the participant logs: {record}", state._replace(other=other.append(record, ""))


def home_steps(state: State, without: str) -> Steps:
    home, other = state.home, state.other
    if home.session == "open":
        yield "the home's link ends", state._replace(home=home._replace(session=""))
        if "commit" in state.messages:
            yield "the home decides", state._replace(home=home.append("decide", "waits"))
    if home.session == "waits" and (home.is_copied() or without == "decision-is-copied"):
        yield "the home answers", state._replace(home=home._replace(session="")).send("decided")
    for who, asks in (("coordinator", state.coordinator == "asks"), ("other", other.session == "in doubt")):
        if asks and home.session != "waits":
            asked = home if without == "outcome-ends-session" else home._replace(session="")
            outcomes = state.outcomes | {(who, home.has_decision())}
            yield f"the home is asked by the {who}", state._replace(home=asked, outcomes=outcomes)
    if home.is_copied() or without == "outcome-is-copied":
        for who, outcome in state.outcomes:
            told = state._replace(outcomes=state.outcomes - {(who, outcome)}).send(f"{who} {outcome}")
            yield f"the home tells the {who}: {outcome}", told
    if not other.is_prepared() and home.has_decision() and (other.is_copied() or without == "finish-is-copied"):
        yield "the home sees no prepare record", state.send("unneeded")
    is_known = state.coordinator not in ("commits", "asks") or without == "coordinator-knows"
    if "unneeded" in state.messages and home.has_decision() and not home.session and is_known:
        yield "the home deletes the decision", state._replace(home=home.append("forget", ""))


def copy_steps(state: State) -> Steps:
    def copied(slot: Slot) -> Slot:
        return slot._replace(copied=len(slot.log), earlier=frozenset())

    yield "the home's log is copied", state._replace(home=copied(state.home))
    yield "the participant's log is copied", state._replace(other=copied(state.other))


def successors(slot: Slot, without: str) -> Iterator[Slot]:
    logs = slot.earlier | {slot.log}
    for log in {whole[:end] for whole in logs for end in range(slot.copied, len(whole) + 1)}:
        new = Slot((*log, "term"), slot.copied, logs, "")
        yield new._replace(session="in doubt") if new.is_prepared() and without != "new-primary-latches" else new


def failovers(state: State, without: str) -> Steps:
    state = state._replace(failovers=state.failovers + 1)
    for home in successors(state.home, without):
        yield f"a new home has {home.log}", state._replace(home=home, outcomes=frozenset())
    # What the home has told the old primary does not reach the new one.
    messages = state.messages - {"other True", "other False"}
    outcomes = frozenset(outcome for outcome in state.outcomes if outcome[0] != "other")
    for other in successors(state.other, without):
        yield f"a new participant has {other.log}", state._replace(other=other, messages=messages, outcomes=outcomes)


def fault(state: State, can_go_on: bool) -> str:
    home, other = state.home, state.other
    at_home, at_other = "decide" in home.log, "apply" in other.log
    if not home.session and not other.session and at_home != at_other:
        return "a reader sees half of the transaction"
    if state.coordinator == "done" and not (at_home and (at_other or other.is_prepared())):
        return "the client was told 'done', and it is lost"
    if state.coordinator == "not done" and (at_home or at_other):
        return "the client was told 'not done', and it has happened"
    if not can_go_on and (home.session or other.session or home.has_decision() or other.is_prepared()):
        return "a latch or a record stays for ever"
    return ""


def search(most_failovers: int, without: str) -> tuple[int, list[str]]:
    """The number of states, and the shortest way to a fault if there is one."""
    before: dict[State, tuple[str, State] | None] = {State(): None}
    queue = deque(before)
    while queue:
        state = queue.popleft()
        steps = [*coordinator_steps(state), *participant_steps(state, without), *home_steps(state, without)]
        steps += copy_steps(state)
        if found := fault(state, any(after != state for _, after in steps)):
            way = [found]
            while step := before[state]:
                way.append(step[0])
                state = step[1]
            return len(before), way[::-1]
        if state.failovers < most_failovers:
            steps += failovers(state, without)
        for name, after in steps:
            if after not in before:
                before[after] = (name, state)
                queue.append(after)
    return len(before), []


def main() -> int:
    most_failovers = int(sys.argv[1]) if len(sys.argv) > 1 else 2
    states, way = search(most_failovers, "")
    print(f"{states} states with at most {most_failovers} failovers:", "; ".join(way) or "no fault")
    is_right = not way
    for rule, meaning in RULES.items():
        way = search(most_failovers, rule)[1]
        print(f"without the rule that {meaning}:\n   ", "; ".join(way) or "NO FAULT")
        is_right &= bool(way)
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
