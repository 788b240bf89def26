"""The `quorate` command, also as `python -m quorate`.  A node runs compiled modules, where there are any."""

import sys


def run() -> None:
    try:
        _run()
    except KeyboardInterrupt:  # while it imports
        sys.exit(130)


def runs_node(arguments: list[str]) -> bool:
    """Return whether the command runs a node in this process, rather than in child processes or not at all."""
    has_config = any(argument.partition("=")[0] == "--config" for argument in arguments)
    return arguments[:1] == ["node"] or (arguments[:1] == ["serve"] and has_config)


def _run() -> None:
    if runs_node(sys.argv[1:]):
        from quorate.compilation.finder import State, use_compiled

        found = use_compiled()
        if found in (State.OUTDATED, State.UNUSABLE):
            print(f"This node runs {found.value}: quorate compile", file=sys.stderr)
    from quorate.cli.main import main

    main()


if __name__ == "__main__":
    run()
