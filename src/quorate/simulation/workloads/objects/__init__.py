"""Objects under faults: clients that call methods and run transactions, and checks of what they were told.

code        what the objects can do
process     simulated operating system processes, in which the production worker runs that code
front       how clients reach the door
client      what they do
arena       what must hold of what they were told
lives       the same of cells that are deleted
journals    objects with slow, nondeterministic methods and timers, and the checks for them
workload    all of it, as a campaign
"""
