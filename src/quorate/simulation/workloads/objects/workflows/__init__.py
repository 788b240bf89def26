"""The part of the objects workload that tests activities, callbacks and cron tasks.

A *workflow* is an object that schedules one named task, and logs its callbacks. Start with `fixtures`, which defines
it. `client` starts, stops and deletes workflows, and `checker` compares their logs with the attempts that really ran.
"""
