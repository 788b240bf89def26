"""Unit tests for `quorate.objects`."""
