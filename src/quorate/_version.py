"""The version of this release.

Internal modules import it from here, so that they do not depend on the package root.
"""

__version__ = "0.1.0"
