"""The simulated event loop, machines, network and disks.

Code that is written for asyncio runs on these unchanged, in virtual time. Read `scheduler.py` first.
"""
