"""Provides the options with which tests start Java programs."""

JVM_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData")
"""The programs end before the optimizing compiler and the concurrent garbage collector would pay off."""
