"""Entry point of the `quorate` command and `python -m quorate`. It loads compiled modules if available."""

import gc
import sys

CLIENT_COMMANDS = frozenset(
    {"get", "put", "delete", "ls", "config", "unlock", "queue"}
    | {"status", "member", "leader", "service", "shard", "object", "task", "auth", "export", "import"}
)
"""Commands that run neither a server nor the user's code, which may rely on the side effects of an import.

`lock`, `elect` and `watch` are absent: they may run so long that their installation is replaced before a lazy import.
"""
CLIENT_GC_THRESHOLD = 100_000
"""More objects than the imports of a client command create. A collection among them would free almost nothing."""


def run() -> None:
    try:
        if is_client_command(sys.argv[1:]):
            _run_client()
        else:
            _run()
    except KeyboardInterrupt:  # Ctrl-C during the imports.
        sys.exit(130)


def runs_node(arguments: list[str]) -> bool:
    """Return whether the command runs a node in this process, rather than in child processes or not at all."""
    has_config = any(argument.partition("=")[0] == "--config" for argument in arguments)
    return arguments[:1] == ["node"] or (arguments[:1] == ["serve"] and has_config)


def is_client_command(arguments: list[str]) -> bool:
    """Return whether the arguments name one of `CLIENT_COMMANDS`, or only ask for help or the version."""
    first, *rest = arguments or ["--help"]
    return first in CLIENT_COMMANDS or first in ("-h", "--help", "--version") or rest in (["-h"], ["--help"])


def _run_client() -> None:
    """Run a command whose time goes mostly into imports and the exit. These settings save about 40% of it."""
    sys.set_lazy_imports("all")
    gc.set_threshold(CLIENT_GC_THRESHOLD)
    try:
        _run()
    finally:
        gc.freeze()  # The interpreter would otherwise scan all objects several times while it exits.


def _run() -> None:
    if runs_node(sys.argv[1:]):
        from quorate.common.compilation.finder import BuildState, use_compiled

        build_state = use_compiled()
        if build_state in (BuildState.OUTDATED, BuildState.UNUSABLE):
            print(f"This node runs {build_state.value}: quorate compile", file=sys.stderr)
    elif sys.argv[1:2] == ["simulate"]:
        from quorate.common.compilation.finder import use_compiled_for_simulator

        use_compiled_for_simulator()
    from quorate.cli.main import main

    main()


if __name__ == "__main__":
    if not sys.flags.safe_path:
        # `python -m` searches the current directory first, where a user's queue.py would replace the standard module.
        sys.path.append(sys.path.pop(0))
    run()
