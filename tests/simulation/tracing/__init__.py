"""Tests of simulator traces and sequence diagrams."""
