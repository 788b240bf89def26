"""The version of this release, and the address of its documentation.

This is the only source of the version: the package metadata, the chart and the image take it from here. Internal
modules import it from here, so that they do not depend on the package root.
"""

__version__ = "0.1.0"

DOCS_URL = ""
"""Empty in the repository. scripts/release/prepare.py sets it in the source of a release, with a final slash."""
