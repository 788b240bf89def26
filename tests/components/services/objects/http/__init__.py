"""Unit tests for `quorate.services.objects.http`."""
