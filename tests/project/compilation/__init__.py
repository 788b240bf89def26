"""Tests of compilation with mypyc and of loading the compiled modules."""
