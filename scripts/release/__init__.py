"""The steps of a release. See docs/internals/releasing.md."""
