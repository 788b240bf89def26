"""Entry point of the `quorate` command and `python -m quorate`. It loads compiled modules if available."""

import sys


def run() -> None:
    try:
        _run()
    except KeyboardInterrupt:  # Ctrl-C during the imports.
        sys.exit(130)


def runs_node(arguments: list[str]) -> bool:
    """Return whether the command runs a node in this process, rather than in child processes or not at all."""
    has_config = any(argument.partition("=")[0] == "--config" for argument in arguments)
    return arguments[:1] == ["node"] or (arguments[:1] == ["serve"] and has_config)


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
