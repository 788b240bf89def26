"""Tests of installed Quorate: with other library versions, on other systems, from a wheel and in a container."""
