"""Tests of the repository: architecture rules, documentation, examples, packaging and deployment files."""
