"""The load of `objects.py`: accounts in Quorate and in PostgreSQL.

classes      the accounts as objects
cases        the kinds of request, and the count of answers
bare         clients that do as little as they can
libraries    the clients that Python programs use: `quorate.AsyncObjects` and asyncpg
"""
