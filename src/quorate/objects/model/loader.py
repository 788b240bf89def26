"""All classes and transactions of a user's file."""

from __future__ import annotations

import hashlib
import importlib.util
import inspect
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

from quorate.objects.model.base import is_transaction
from quorate.objects.model.errors import is_own
from quorate.objects.model.object import Object
from quorate.objects.model.openapi import describe
from quorate.objects.model.reflection import Function, Kind, kind_of
from quorate.objects.protocol.messages import Catalogue


class CannotLoad(Exception):
    """The code cannot be served.  Says where and why."""


class Code:
    """What is served."""

    def __init__(self, served: Iterable[object], source: bytes = b"", title: str = "objects") -> None:
        """Of all these, the classes and transactions.  Raises TypeError, which says what to write instead."""
        self.kinds: dict[str, Kind[Any]] = {}
        self.transactions: dict[str, Function] = {}
        for each in served:
            if isinstance(each, type) and issubclass(each, Object):
                if each is not Object and not each.__name__.startswith("_") and not inspect.isabstract(each):
                    self._add_kind(kind_of(each))
            elif is_transaction(each) and not isinstance(each, type):
                name = each.__name__  # type: ignore[attr-defined]
                self.transactions[name] = Function(cast(Any, each), name)
        if both := self.kinds.keys() & self.transactions.keys():
            raise TypeError(f"a class and a transaction would both be at /{min(both)}: rename one of them")
        declared = [f"{name} {kind.declared}" for name, kind in sorted(self.kinds.items())]
        digest = hashlib.sha256(source + repr([declared, sorted(self.transactions)]).encode()).hexdigest()
        public = {name: function for name, function in self.transactions.items() if not name.startswith("_")}
        disabled = tuple((name, operation) for name, kind in self.kinds.items() for operation in sorted(kind.disabled))
        self.catalogue = Catalogue(
            digest, tuple(self.kinds), tuple(public), describe(title, self.kinds, public), disabled
        )

    def _add_kind(self, kind: Kind[Any]) -> None:
        other = self.kinds.setdefault(kind.name, kind)
        if other is not kind:
            raise TypeError(f"{other.made.__qualname__} and {kind.made.__qualname__} would both be at /{kind.name}")


def load(file: Path, source: bytes | None = None) -> Code:
    """Run a file as a module, and serve what it has.  Raises CannotLoad.

    `source`: what is to be taken for the file's content.
    """
    name = file.stem
    if name in sys.stdlib_module_names or name == "quorate":
        raise CannotLoad(f"{file} hides the module {name} from everybody else: give the file another name")
    sys.path.insert(0, str(file.parent))  # as if it were run by itself
    try:
        source = file.read_bytes() if source is None else source
        spec = importlib.util.spec_from_file_location(name, file)
        if spec is None or spec.loader is None:
            raise CannotLoad(f"{file} is no Python file: its name must end with .py")
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        exec(compile(source, str(file), "exec", dont_inherit=True), vars(module))
        code = Code(vars(module).values(), source + _imported(file), name)
    except OSError as error:
        raise CannotLoad(f"{file} cannot be read: {error.strerror}") from error
    except CannotLoad:
        raise
    except BaseException as error:  # whatever the file does, a SystemExit too
        raise CannotLoad(_where(file, error)) from error
    if not code.kinds:
        raise CannotLoad(f"{file} has no class that is derived from quorate.Object")
    return code


def _imported(file: Path) -> bytes:
    """Sources of the modules beside it, or below, that are loaded now: nodes may have other ones."""
    files = {getattr(module, "__file__", None) or "" for module in [*sys.modules.values()]}
    own = [Path(each) for each in sorted(files) if each.endswith(".py") and is_own(each) and each != str(file)]
    return b"".join([each.read_bytes() for each in own if each.is_relative_to(file.parent) and each.exists()])


def _where(file: Path, error: BaseException) -> str:
    """The last line of the user's own that had a part in it."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}: {error.msg}"
    own = [frame for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename).parent == file.parent]
    place = f"{own[-1].filename}:{own[-1].lineno}" if own else str(file)
    kind = "" if type(error) is TypeError and not own else f"{type(error).__name__}: "
    return f"{place}: {kind}{error}"
