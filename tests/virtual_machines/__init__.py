"""Tests in virtual machines with a real Linux kernel. `make virtual-machines` runs them."""
