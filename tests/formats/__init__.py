"""Golden files for every on-disk format. See "Changing a format" in docs/internals/formats.md."""
