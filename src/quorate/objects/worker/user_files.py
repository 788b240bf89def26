"""Imports a user's file and prints the local modules that it needs, for `quorate serve --reload`.

    python -m quorate.objects.worker.user_files FILE

The output is a JSON object with `files` and `error`, which is empty if the file has loaded.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from pathlib import Path

from quorate.objects.model.errors import is_user_file
from quorate.objects.model.loader import LoadError, load


def main() -> None:
    file, stdout_fd = sys.argv[1], os.dup(1)
    os.dup2(2, 1)  # The user's code may print.
    files, message = [file], ""
    try:
        load(Path(file))
    except LoadError as error:
        # A module that fails to import is not in `sys.modules`.
        message, cause = str(error), error.__cause__ or error
        files += [frame.filename for frame in traceback.extract_tb(cause.__traceback__)]
        if isinstance(cause, SyntaxError):
            files.append(cause.filename or "")
    files += [str(getattr(module, "__file__", "")) for module in [*sys.modules.values()]]
    with open(stdout_fd, "w") as output:
        user_files = {path for path in files if path.endswith(".py") and is_user_file(path)}
        json.dump({"files": sorted(map(os.path.abspath, user_files)), "error": message}, output)
    os._exit(0)  # The user's code may have started threads.


if __name__ == "__main__":
    main()
