"""Operator interfaces of the ZooKeeper service: four-letter commands and the console's data browser.

Start with `four_letter` or `browse`. `changes` performs the writes that the data browser offers.
"""
