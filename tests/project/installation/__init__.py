"""Quorate as it is installed: beside other versions of libraries, on other systems, from a wheel."""
