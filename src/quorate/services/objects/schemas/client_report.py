"""Predicts from two schemas which requests fail while the clients and the nodes have different releases.

The comparison runs in both directions, which gives the order of deployment. Its rules repeat those of the JSON
decoders, so the tests compare each prediction with a real client. In doubt, it predicts a failure.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import replace

from quorate.net.wire.admin import ClientProblem, ClientReport
from quorate.objects.model.schema import Schema, StateSchema
from quorate.values.layout import ROOT, Comparison, Field, Layout, Presence, Record, Type


def client_report(running: Sequence[Schema], new: Schema) -> ClientReport:
    """Return the effect on clients of replacing the `running` schemas with a new one."""
    old_clients = _group(each for old in running for each in _failures(client=old, node=new))
    new_clients = _group(each for old in running for each in _failures(client=new, node=old))
    return ClientReport(
        ("none" if new_clients else "clients_first") if old_clients else ("nodes_first" if new_clients else "any"),
        old_clients,
        new_clients,
        reset_fields(running, new),
    )


def reset_fields(running: Sequence[Schema], new: Schema) -> tuple[ClientProblem, ...]:
    """Return the fields that were added to a record which old clients both receive and pass to a function."""
    return _group(each for old in running for each in _reset_fields(old, new))


def _group(found: Iterable[tuple[str, str]]) -> tuple[ClientProblem, ...]:
    """Combine pairs of a class or function and a reason into one problem for each reason."""
    subjects: dict[str, set[str]] = {}
    for subject, reason in found:
        subjects.setdefault(reason, set()).add(subject)
    return tuple(ClientProblem(reason, tuple(sorted(names))) for reason, names in subjects.items())


def _reset_fields(old: Schema, new: Schema) -> Iterator[tuple[str, str]]:
    states = [state.layout for name, state in old.classes.items() if old.sends_states(name)]
    results = [old.results[part] for part, _ in old.public_functions()]
    received = {name for layout in (*states, *results) for name in layout.records if name != ROOT}
    received.update(state.name for state in states)
    effect = "once it is in use, old clients that send the record back are refused"
    for part, before in old.public_functions():
        after = new.functions.get(part, before)
        if after == before:
            continue
        for old_name, name in _Arguments(before, after).pairs:
            known = _by_key(before.records[old_name])
            for field_name, field in after.records[name].fields.items():
                if old_name in received and field.key not in known:
                    yield after.name, f"{name}.{field_name} is new: {effect}"


def _failures(client: Schema, node: Schema) -> Iterator[tuple[str, str]]:
    """Yield each class or function that a client cannot fully use on a node, with the reason."""
    mismatches = {}
    for name, own in client.classes.items():
        if (served := node.classes.get(name)) is None:
            yield own.name, "the nodes do not have the class"
            continue
        for operation in ("read", "list", "delete"):
            if (name, operation) in node.disabled and (name, operation) not in client.disabled:
                yield own.name, f"the nodes do not allow clients to {operation} objects"
        if own.version != served.version:
            mismatches[own.name] = f"{own.name} has version {served.version} on the nodes, not {own.version}"
        if client.sends_states(name):
            reasons = [mismatches[own.name]] if own.name in mismatches else _state_failures(own, served)
            yield from ((own.name, reason) for reason in reasons)
    for part, parameters in client.public_functions():
        result = client.results[part]
        if part not in node.functions:
            reasons = ["the nodes do not have the function"]
        else:
            reasons = [mismatches[name] for name in (*parameters.records, *result.records) if name in mismatches]
            if not reasons and (parameters, result) != (node.functions[part], node.results[part]):
                reasons = _Arguments(parameters, node.functions[part]).reasons
                reasons += _Output(node.results[part], result, _records_in_objects(node, part)).reasons
        yield from ((parameters.name, reason) for reason in reasons)


def _records_in_objects(schema: Schema, part: str) -> set[str]:
    """Return the records of a function's result that occur only as objects or inside them."""
    layout, objects = schema.results[part], {state.name for state in schema.classes.values()}
    outside = replace(layout, records={name: each for name, each in layout.records.items() if name not in objects})
    return layout.records.keys() - dict(Comparison(outside, outside, is_json=True).pairs).keys()


def _state_failures(own: StateSchema, served: StateSchema) -> list[str]:
    missing = [f"the nodes have no index of {field}" for field in own.indexes if field not in served.indexes]
    return missing + _Output(served.json_layout(), own.json_layout(), served.layout.records).reasons


def _by_key(record: Record) -> dict[str | int, Field]:
    return {field.key: field for field in record.fields.values()}


class _Transfer(Comparison):
    """Finds the reasons why JSON of the sender's layout may not arrive as a value of the receiver's."""

    sender: str
    receiver: str

    def __init__(self, sent: Layout, expected: Layout) -> None:
        self.reasons: list[str] = []
        super().__init__(sent, expected, is_json=True)

    def _ignores_unknown(self, name: str, expected: Record) -> bool:
        raise NotImplementedError

    def _may_lack(self, name: str, sent: Record, field_name: str, field: Field) -> bool:
        """Return whether the sender may omit a field of the receiver, which then has no correct value for it."""
        raise NotImplementedError

    def _is_readable(self, old: Type, new: Type) -> bool:
        return new.name in ("Any", "object") or super()._is_readable(old, new)

    def _compare_records(self, record: str, old: Record, new: Record) -> None:
        prefix, sent, expected = record and f"{record}.", _by_key(old), _by_key(new)
        unknown = [prefix + name for name, value in old.members.items() if value not in new.members.values()]
        renumbered = [name for name, value in old.members.items() if new.members.get(name, value) != value]
        self.reasons += [f"{self.receiver} have another value for {prefix}{name}" for name in renumbered]
        unknown += [
            name
            for name in old.subclasses
            if name not in new.subclasses or not self._is_readable(Type(name), Type(name))
        ]
        if not self._ignores_unknown(record, new):
            unknown += [prefix + name for name, field in old.fields.items() if field.key not in expected]
            unknown += [f"the extra fields of {record}"] * old.allows_extra
        self.reasons += [f"{self.receiver} do not know {name}" for name in unknown]
        is_same_form = (old.tag, bool(old.members)) == (new.tag, bool(new.members))
        if not is_same_form or not self._are_constraints_met(old.constraints, new.constraints):
            self.reasons.append(f"{self.receiver} have another tag or configuration of {record}")
        for name, field in new.fields.items():
            if self._may_lack(record, old, name, field):
                self.reasons.append(f"{self.receiver} need {prefix}{field.key}, which {self.sender} may not send")
            if field.key in sent and not self._is_readable(type_ := sent[field.key].type, field.type):
                self.reasons.append(f"{self.sender} send {prefix}{name} as {type_}, not as {field.type}")


class _Arguments(_Transfer):
    """Compares parameters. The nodes apply constraints and defaults, and refuse unknown fields."""

    sender, receiver = "the clients", "the nodes"

    def _ignores_unknown(self, name: str, expected: Record) -> bool:
        return expected.allows_extra

    def _may_lack(self, name: str, sent: Record, field_name: str, field: Field) -> bool:
        own = _by_key(sent).get(field.key)
        return field.presence is Presence.REQUIRED and (own is None or own.presence is not Presence.REQUIRED)


class _Output(_Transfer):
    """Compares states or results. Clients ignore constraints and unknown fields, and use defaults only in states."""

    sender, receiver = "the nodes", "the clients"

    def __init__(self, sent: Layout, expected: Layout, state_records: Collection[str]) -> None:
        self._state_records = state_records
        super().__init__(sent, expected)

    def _are_constraints_met(self, old: Sequence[str], new: Sequence[str]) -> bool:
        return True

    def _ignores_unknown(self, name: str, expected: Record) -> bool:
        return not expected.is_array

    def _may_lack(self, name: str, sent: Record, field_name: str, field: Field) -> bool:
        if (own := _by_key(sent).get(field.key)) is not None:
            return _is_optional_key(own) and field.presence is Presence.REQUIRED
        if name in self._state_records:
            return field_name in sent.fields  # Its alias has changed. Without a default, it needs a new version.
        return not _is_optional_key(field)


def _is_optional_key(field: Field) -> bool:
    """Return whether a field is optional but has no default value, as in a `TypedDict`."""
    return field.presence is Presence.CONSTANT_DEFAULT and field.default is None
